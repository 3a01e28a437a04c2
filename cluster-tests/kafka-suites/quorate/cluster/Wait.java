package quorate.cluster;

import java.time.Duration;
import java.util.function.BooleanSupplier;

/** Waits for conditions, with a deadline that suits a debug build on a busy machine. */
final class Wait {
    private static final Duration TIMEOUT = Duration.ofSeconds(90);
    private static final long INTERVAL_MS = 50;

    private Wait() {}

    static void until(String description, BooleanSupplier condition) {
        long deadline = System.nanoTime() + TIMEOUT.toNanos();
        while (!condition.getAsBoolean()) {
            if (System.nanoTime() - deadline > 0) {
                throw new IllegalStateException("waited " + TIMEOUT.toSeconds() + " s for " + description);
            }
            try {
                Thread.sleep(INTERVAL_MS);
            } catch (InterruptedException e) {
                throw new IllegalStateException("interrupted while waiting for " + description, e);
            }
        }
    }
}
