import org.apache.bookkeeper.client.BookKeeper;

/** Closes Apache BookKeeper's client while responses may still be arriving. */
final class Clients {
    private Clients() {}

    /**
     * Before 4.17.4, the client may recycle a v3 add's completion while it is still listed as outstanding. Closing the
     * connection then throws, and a second {@code BookKeeper.close} does nothing. So the connections are closed first:
     * each failed attempt marks one more of them as closed.
     */
    static void close(org.apache.bookkeeper.client.api.BookKeeper client) throws Exception {
        while (true) {
            try {
                ((BookKeeper) client).getClientCtx().getBookieClient().close();
                break;
            } catch (NullPointerException failure) {
                if (!failure.getStackTrace()[0].getMethodName().equals("errorOutAndRunCallback")) {
                    throw failure;
                }
            }
        }
        client.close();
    }
}
