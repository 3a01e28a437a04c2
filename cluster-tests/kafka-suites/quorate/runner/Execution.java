package quorate.runner;

import static org.junit.platform.launcher.core.LauncherDiscoveryRequestBuilder.request;

import java.time.Duration;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ScheduledFuture;
import java.util.concurrent.TimeUnit;
import org.junit.platform.engine.TestExecutionResult;
import org.junit.platform.engine.discovery.DiscoverySelectors;
import org.junit.platform.launcher.Launcher;
import org.junit.platform.launcher.TestExecutionListener;
import org.junit.platform.launcher.TestIdentifier;
import org.junit.platform.launcher.core.LauncherConfig;
import org.junit.platform.launcher.core.LauncherFactory;
import quorate.cluster.Cluster;

/** Runs the cases of one test on the calling thread, each with a new cluster. */
final class Execution implements TestExecutionListener {
    /** This replaces the tests' own limits, most of which are too short for a busy machine. */
    static final Duration TIMEOUT = Duration.ofMinutes(4);

    private static final ScheduledExecutorService TIMER = Executors.newSingleThreadScheduledExecutor();

    private final Test test;
    private final Report report;
    private final Set<String> caseNames = new HashSet<>();
    private Cluster cluster;
    private long startTime;
    private ScheduledFuture<?> timeout;

    Execution(Test test, Report report) {
        this.test = test;
        this.report = report;
    }

    /** Returns a launcher without Kafka's filters, so that only `suites.txt` leaves tests out. */
    static Launcher launcher() {
        return LauncherFactory.create(LauncherConfig.builder().enablePostDiscoveryFilterAutoRegistration(false).build());
    }

    void run() {
        var request = request()
            .selectors(DiscoverySelectors.selectUniqueId(test.id()))
            .configurationParameter("junit.jupiter.extensions.autodetection.enabled", "true")
            .configurationParameter("junit.jupiter.execution.timeout.mode", "disabled")
            .build();
        launcher().execute(request, this);
        report.finish(test, caseNames);
    }

    @Override
    public void executionStarted(TestIdentifier identifier) {
        if (identifier.isTest()) {
            cluster = Cluster.open();
            startTime = System.nanoTime();
            // A test can swallow an interrupt, so they are repeated.
            timeout = TIMER.scheduleAtFixedRate(Thread.currentThread()::interrupt, TIMEOUT.toSeconds(), 1, TimeUnit.SECONDS);
        }
    }

    @Override
    public void executionSkipped(TestIdentifier identifier, String reason) {
        caseNames.add(test.name());
        report.skip(test, reason);
    }

    @Override
    public void executionFinished(TestIdentifier identifier, TestExecutionResult result) {
        var failure = result.getThrowable().orElse(null);
        if (!identifier.isTest()) {
            if (failure != null) {
                report.error(test, "failed outside of its cases", failure);
            }
            return;
        }

        timeout.cancel(false);
        Thread.interrupted();

        // The last segment of a case's ID is its number, as in `#2`.
        var segment = identifier.getUniqueIdObject().getLastSegment().getValue();
        var name = segment.startsWith("#") ? test.name() + segment : test.name();
        try (var closing = cluster) {
            report.add(test, new Report.Case(name, Duration.ofNanos(System.nanoTime() - startTime), failure), closing);
            caseNames.add(name);
        } catch (RuntimeException e) {
            // JUnit would only log this.
            report.error(test, "could not be reported", e);
        }
    }
}
