package quorate.cluster;

import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.util.Random;

/** Free ports. They are below those that the kernel gives to outgoing connections, so they stay free during a restart. */
final class Ports {
    private static final int FIRST = 10_000;
    private static final int COUNT = 32_768 - FIRST;

    private static int position = new Random().nextInt(COUNT);

    private Ports() {}

    static synchronized int next() {
        for (int attempt = 0; attempt < COUNT; attempt++) {
            position = (position + 1) % COUNT;
            if (isFree(FIRST + position)) {
                return FIRST + position;
            }
        }
        throw new IllegalStateException("no port is free");
    }

    /** The probe does not listen, so a copy of it in a process that is just being forked cannot block the port. */
    private static boolean isFree(int port) {
        try (var probe = new Socket()) {
            probe.setReuseAddress(true);
            probe.bind(new InetSocketAddress(InetAddress.getLoopbackAddress(), port));
            return true;
        } catch (IOException e) {
            return false;
        }
    }
}
