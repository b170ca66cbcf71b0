import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.lang.reflect.Field;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.Semaphore;
import org.apache.logging.log4j.core.appender.RollingFileAppender;
import org.apache.logging.log4j.core.appender.rolling.DefaultRolloverStrategy;
import org.apache.logging.log4j.core.appender.rolling.RollingFileManager;
import org.apache.logging.log4j.core.appender.rolling.RolloverListener;
import org.apache.logging.log4j.core.appender.rolling.SizeBasedTriggeringPolicy;
import org.apache.logging.log4j.core.config.Configuration;
import org.apache.logging.log4j.core.config.NullConfiguration;
import org.apache.logging.log4j.core.impl.Log4jLogEvent;
import org.apache.logging.log4j.core.layout.PatternLayout;
import org.apache.logging.log4j.message.SimpleMessage;

/** Drives Log4j's rolling appenders by commands on standard input. Prints the number of rollovers after each. */
public class Log4jWriter {
    static final Configuration CONFIGURATION = new NullConfiguration();
    static int rollovers;

    public static void main(String[] arguments) throws Exception {
        Map<String, RollingFileAppender> appenders = new HashMap<>();
        Field compression = RollingFileManager.class.getDeclaredField("semaphore");
        compression.setAccessible(true);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split("\\|", -1);
            rollovers = 0;
            if (words[0].equals("open")) {
                appenders.put(words[1], open(words[1], words[2], words[3], words[4], words[5], words[6]));
            }
            RollingFileAppender appender = appenders.get(words[1]);
            switch (words[0]) {
                case "write" -> appender.append(Log4jLogEvent.newBuilder().setMessage(new SimpleMessage(words[2])).build());
                case "roll" -> appender.getManager().rollover();
                case "close" -> appenders.remove(words[1]).stop();
                default -> { }
            }
            Semaphore running = (Semaphore) compression.get(appender.getManager());
            running.acquire();
            running.release();
            System.out.println(rollovers);
        }
    }

    static RollingFileAppender open(String file, String pattern, String index, String keep, String size, String header) {
        RollingFileAppender appender = RollingFileAppender.newBuilder()
            .setName(file)
            .setConfiguration(CONFIGURATION)
            .setLayout(PatternLayout.newBuilder().withConfiguration(CONFIGURATION).withPattern("%m%n")
                .withHeader(header.isEmpty() ? null : header + "%n").build())
            .withFileName(file)
            .withFilePattern(pattern)
            .withPolicy(SizeBasedTriggeringPolicy.createPolicy(size))
            .withStrategy(DefaultRolloverStrategy.newBuilder().withConfig(CONFIGURATION).withFileIndex(index).withMax(keep).build())
            .build();
        appender.getManager().addRolloverListener(new RolloverListener() {
            public void rolloverTriggered(String name) { }

            public void rolloverComplete(String name) {
                rollovers++;
            }
        });
        appender.start();
        return appender;
    }
}
