package quorate.cluster;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;

/** The `quorate` program under test. */
final class Program {
    private static final String BINARY = System.getenv("BINARY_UNDER_TEST");

    private Program() {}

    static ProcessBuilder command(String... arguments) {
        var command = new ArrayList<>(List.of(BINARY));
        command.addAll(List.of(arguments));

        var builder = new ProcessBuilder(command).redirectErrorStream(true);
        builder.environment().keySet().removeIf(name -> name.startsWith("QUORATE_"));
        return builder;
    }

    /** Runs a command, which must succeed. */
    static void run(String... arguments) {
        try {
            var process = command(arguments).start();
            var output = new String(process.getInputStream().readAllBytes());
            if (process.onExit().join().exitValue() != 0) {
                throw new IllegalStateException("quorate " + String.join(" ", arguments) + " failed: " + output);
            }
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    /** The script removes whatever remains of these directories. */
    static Path temporaryDirectory() {
        try {
            return Files.createTempDirectory("quorate-");
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }
}
