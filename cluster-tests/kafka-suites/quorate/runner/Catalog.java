package quorate.runner;

import static org.junit.platform.launcher.core.LauncherDiscoveryRequestBuilder.request;

import java.io.IOException;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.junit.platform.engine.discovery.DiscoverySelectors;
import org.junit.platform.engine.support.descriptor.MethodSource;

/** The tests of `suites.txt`, and what `expected-failures.txt` says about them. Each entry of both must match a test. */
final class Catalog {
    private static final Set<String> REASONS = Set.of("unsupported", "documented", "internals", "wording", "epoch");

    private final List<Test> tests = new ArrayList<>();
    private final Set<Test> sample;
    private final Set<Test> serialTests;
    private final Set<Test> timingTests;
    /** By the name of a test, or of one of its cases. */
    private final Map<String, Section> expectedFailures = new HashMap<>();

    Catalog(Path directory) throws IOException {
        var sections = Section.read(directory.resolve("suites.txt"), Set.of("suite", "sample", "serial", "timing"));
        for (var section : sections) {
            if (section.kind().equals("suite")) {
                section.entries().forEach(className -> discover(section.text(), className));
            }
        }
        sample = matching(Section.entries(sections, "sample"));
        serialTests = matching(Section.entries(sections, "serial"));
        timingTests = matching(Section.entries(sections, "timing"));

        for (var section : Section.read(directory.resolve("expected-failures.txt"), REASONS)) {
            section.entries().forEach(entry -> addExpectedFailure(entry, section));
        }
    }

    private void discover(String suite, String className) {
        var plan = Execution.launcher().discover(request().selectors(DiscoverySelectors.selectClass(className)).build());
        var prefix = className.replaceFirst(".*\\.(\\w+\\.\\w+)$", "$1.");

        var methods = new ArrayList<Test>();
        for (var root : plan.getRoots()) {
            for (var identifier : plan.getDescendants(root)) {
                if (identifier.getSource().orElse(null) instanceof MethodSource method) {
                    methods.add(new Test(suite, prefix + method.getMethodName(), identifier.getUniqueIdObject()));
                }
            }
        }
        if (methods.isEmpty()) {
            throw new UsageException(className + " has no tests");
        }
        methods.sort(Comparator.comparing(Test::name));
        tests.addAll(methods);
    }

    private void addExpectedFailure(String entry, Section section) {
        var selector = withoutCase(entry);
        for (var test : matching(List.of(selector))) {
            if (timingTests.contains(test)) {
                throw new UsageException(test.name() + " is an expected failure, but it is left out");
            }
            if (expectedFailures.put(test.name() + entry.substring(selector.length()), section) != null) {
                throw new UsageException(test.name() + " is listed twice as an expected failure");
            }
        }
    }

    /** Each argument is `sample`, a suite or a selector. Only its method's exact name selects a test that is left out. */
    Set<Test> select(List<String> arguments) {
        var selection = new LinkedHashSet<Test>();
        for (var argument : arguments) {
            var selector = withoutCase(argument);
            var matches = new ArrayList<>(selector.equals("sample") ? sample : suite(selector));
            if (matches.isEmpty()) {
                matches.addAll(matching(List.of(selector)));
            }

            matches.removeIf(test -> timingTests.contains(test) && !("." + test.name()).endsWith("." + selector));
            if (matches.isEmpty()) {
                throw new UsageException(argument + " matches only tests that are left out");
            }
            selection.addAll(matches);
        }
        return selection;
    }

    boolean isSerial(Test test) {
        return serialTests.contains(test);
    }

    /** Returns why this case is expected to fail, or null. */
    Section expectedFailure(String caseName) {
        return expectedFailures.getOrDefault(caseName, expectedFailures.get(withoutCase(caseName)));
    }

    /** Returns the names under which this test or its cases are expected to fail. */
    List<String> expectedFailures(Test test) {
        return expectedFailures.keySet().stream().filter(name -> withoutCase(name).equals(test.name())).toList();
    }

    private List<Test> suite(String name) {
        return tests.stream().filter(test -> test.suite().equals(name)).toList();
    }

    private Set<Test> matching(List<String> selectors) {
        var result = new LinkedHashSet<Test>();
        for (var text : selectors) {
            var selector = Test.selector(text);
            var matches = tests.stream().filter(test -> test.matches(selector)).toList();
            if (matches.isEmpty()) {
                throw new UsageException(text + " matches no test");
            }
            result.addAll(matches);
        }
        return result;
    }

    /** Removes the number from a name such as `api.TransactionsTest.testBasicTransactions#2`. */
    static String withoutCase(String name) {
        return name.replaceFirst("#\\d+$", "");
    }
}
