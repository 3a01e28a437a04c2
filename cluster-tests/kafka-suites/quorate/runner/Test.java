package quorate.runner;

import java.util.regex.Pattern;
import org.junit.platform.engine.UniqueId;

/**
 * A test method, which may have several cases.
 *
 * @param name the last part of the package, the class and the method, as in `consumer.ShareConsumerTest.testHeaders`
 */
record Test(String suite, String name, UniqueId id) {
    /** Compiles a selector, which matches whole parts of a name. A `*` stands for any characters. */
    static Pattern selector(String text) {
        var expression = Pattern.quote(text).replace("*", "\\E.*\\Q");
        return Pattern.compile("(^|\\.)" + expression + "(\\.|$)");
    }

    boolean matches(Pattern selector) {
        return selector.matcher(name).find();
    }
}
