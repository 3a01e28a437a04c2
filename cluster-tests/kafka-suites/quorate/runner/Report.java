package quorate.runner;

import java.io.IOException;
import java.io.PrintStream;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.time.Duration;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import org.apache.kafka.common.utils.Utils;
import quorate.cluster.Cluster;

/** Compares results with the expectations, prints them, and saves them in a directory. */
final class Report {
    private static final int LOG_LINES = 20;
    private static final int STACK_FRAMES = 8;
    private static final int MESSAGE_CHARACTERS = 2_000;

    /** One run of a test. `failure` is null if it passed. */
    record Case(String name, Duration duration, Throwable failure) {}

    private final Catalog catalog;
    private final Path directory;
    private final PrintStream console;
    /** The number of cases, by suite and outcome. */
    private final Map<String, Map<String, Integer>> counts = new LinkedHashMap<>();
    private final Set<String> unexpectedTests = new TreeSet<>();

    Report(Catalog catalog, Path directory, PrintStream console) {
        this.catalog = catalog;
        this.directory = directory;
        this.console = console;
    }

    synchronized void add(Test test, Case result, Cluster cluster) {
        var expectation = catalog.expectedFailure(result.name);
        var line = "%s (%.1f s)".formatted(result.name, result.duration.toMillis() / 1000.0);
        var cause = result.failure == null ? "" : describe(result.failure);
        boolean hasCrashed = cluster.hasCrashed();
        if (result.failure != null || hasCrashed) {
            var stackTrace = result.failure == null ? "" : Utils.stackTrace(result.failure);
            append(result.name + ".log", stackTrace + cluster.logs(Integer.MAX_VALUE));
        }

        if (hasCrashed) {
            unexpected(test, "CRASHED", line, cause + cluster.logs(LOG_LINES));
        } else if (result.failure == null && expectation == null) {
            count(test, "passed", line);
        } else if (result.failure == null) {
            unexpected(test, "PASSED", line, "Remove it from expected-failures.txt: " + expectation.text() + "\n");
        } else if (result.duration.compareTo(Execution.TIMEOUT) >= 0) {
            unexpected(test, "TIMED OUT", line, cause + cluster.logs(LOG_LINES));
        } else if (expectation == null) {
            unexpected(test, "FAILED", line, cause + cluster.logs(LOG_LINES));
        } else {
            count(test, expectation.kind(), line);
        }
    }

    synchronized void skip(Test test, String reason) {
        count(test, "disabled", test.name() + " (" + reason + ")");
    }

    synchronized void error(Test test, String problem, Throwable failure) {
        unexpected(test, "ERROR", test.name() + " " + problem, describe(failure));
    }

    /** Checks that the test had cases, including all that are listed by number. */
    synchronized void finish(Test test, Set<String> caseNames) {
        if (caseNames.isEmpty()) {
            unexpected(test, "ERROR", test.name() + " ran no case", "");
        }
        for (var name : catalog.expectedFailures(test)) {
            if (!name.equals(test.name()) && !caseNames.contains(name)) {
                unexpected(test, "ERROR", name + " is an expected failure, but the test has no such case", "");
            }
        }
    }

    /** Prints the totals, and returns whether everything went as expected. */
    synchronized boolean summarize() {
        console.println();
        counts.forEach((suite, outcomes) -> {
            int total = outcomes.values().stream().mapToInt(Integer::intValue).sum();
            console.println(suite + ": " + total + " cases " + outcomes);
        });
        if (!unexpectedTests.isEmpty()) {
            console.println("\nUnexpected results:");
            unexpectedTests.forEach(name -> console.println("    " + name));
            console.println("Stack traces and full logs are in " + directory + ".");
        }
        return unexpectedTests.isEmpty();
    }

    private void unexpected(Test test, String outcome, String line, String details) {
        count(test, outcome, line);
        console.print(details.indent(4));
        if (unexpectedTests.add(test.name())) {
            append("unexpected.txt", test.name() + "\n");
        }
    }

    private void count(Test test, String outcome, String line) {
        counts.computeIfAbsent(test.suite(), suite -> new TreeMap<>()).merge(outcome, 1, Integer::sum);
        var text = "%-11s %s%n".formatted(outcome, line);
        console.print(text);
        append("results.txt", text);
    }

    /** Returns the chain of causes, with the first stack frames that are not JUnit's or the JDK's. */
    private static String describe(Throwable failure) {
        var text = new StringBuilder();
        for (var cause = failure; cause != null; cause = cause.getCause()) {
            var message = cause.toString();
            text.append(message, 0, Math.min(message.length(), MESSAGE_CHARACTERS)).append('\n');
            Arrays.stream(cause.getStackTrace())
                .filter(frame -> frame.getClassName().matches("(org\\.apache\\.kafka|kafka|quorate\\.(adapter|cluster))\\..*"))
                .limit(STACK_FRAMES)
                .forEach(frame -> text.append("    at ").append(frame).append('\n'));
        }
        return text.toString();
    }

    private void append(String file, String text) {
        try {
            Files.writeString(directory.resolve(file), text, StandardOpenOption.CREATE, StandardOpenOption.APPEND);
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }
}
