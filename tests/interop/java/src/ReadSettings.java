import java.io.File;
import java.lang.reflect.InvocationTargetException;
import java.util.Arrays;
import java.util.stream.Collectors;
import org.apache.bookkeeper.conf.ServerConfiguration;

/** Reports what Java reads from a settings file. A command is a getter of ServerConfiguration, with file=PATH. */
public final class ReadSettings extends Commands {
    public static void main(String[] args) throws Exception {
        new ReadSettings().serve();
    }

    @Override
    protected String run(String getter) throws Exception {
        var conf = new ServerConfiguration();
        conf.loadConf(new File(text("file", "")).toURI().toURL());
        try {
            return "\"value\":" + json(ServerConfiguration.class.getMethod(getter).invoke(conf));
        } catch (InvocationTargetException wrapped) {
            throw (Exception) wrapped.getCause();
        }
    }

    private static String json(Object value) {
        if (value instanceof String[] items) {
            return Arrays.stream(items).map(ReadSettings::json).collect(Collectors.joining(",", "[", "]"));
        }
        if (value instanceof String text) {
            return text.chars().mapToObj(c -> String.format("\\u%04x", c)).collect(Collectors.joining("", "\"", "\""));
        }
        return String.valueOf(value);
    }
}
