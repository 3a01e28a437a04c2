package quorate.runner;

import java.io.PrintStream;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/** Runs the tests that the arguments select. `.ci/kafka-suites` describes them, and sets the system properties. */
public final class Main {
    private static final Path LISTS = Path.of(System.getProperty("suites.lists"));
    private static final Path RESULTS = Path.of(System.getProperty("suites.results"));
    private static final int JOBS = Integer.getInteger("suites.jobs");

    private Main() {}

    public static void main(String[] arguments) {
        var console = System.out;
        Runtime.getRuntime().addShutdownHook(new Thread(() -> ProcessHandle.current().children().forEach(ProcessHandle::destroyForcibly)));

        boolean isSuccess = false;
        try {
            isSuccess = run(List.of(arguments), console);
        } catch (UsageException e) {
            console.println(e.getMessage());
        } catch (Throwable e) {
            e.printStackTrace(console);
        }
        // Tests that fail leave the threads of their clients behind.
        System.exit(isSuccess ? 0 : 1);
    }

    private static boolean run(List<String> arguments, PrintStream console) throws Exception {
        var catalog = new Catalog(LISTS);
        var tests = catalog.select(arguments.stream().filter(argument -> !argument.equals("--list")).toList());
        if (arguments.contains("--list")) {
            tests.forEach(test -> console.println(test.name()));
            return true;
        }

        var output = new PrintStream(RESULTS.resolve("output.txt").toFile());
        System.setOut(output);
        System.setErr(output);

        var report = new Report(catalog, RESULTS, console);
        var parallel = Executors.newFixedThreadPool(JOBS);
        var serial = Executors.newSingleThreadExecutor();
        var executions = new ArrayList<Future<?>>();
        for (var test : tests) {
            var executor = catalog.isSerial(test) ? serial : parallel;
            executions.add(executor.submit(new Execution(test, report)::run));
        }
        for (var execution : executions) {
            execution.get();
        }
        return report.summarize();
    }
}
