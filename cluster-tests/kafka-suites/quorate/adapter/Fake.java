package quorate.adapter;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import javassist.util.proxy.Proxy;
import javassist.util.proxy.ProxyFactory;
import org.objenesis.ObjenesisHelper;

/**
 * Makes stand-ins for the objects inside a Kafka broker. A stand-in forwards each call to the method of a delegate that
 * has the same name and parameter types. Any other call fails the test, so that no check passes on an invented value.
 */
final class Fake {
    private Fake() {}

    static <T> T of(Class<T> type, Record delegate) {
        var factory = new ProxyFactory();
        if (type.isInterface()) {
            factory.setInterfaces(new Class<?>[] {type});
        } else {
            factory.setSuperclass(type);
        }
        factory.setFilter(method -> method.getDeclaringClass() != Object.class);

        // No constructor runs, because it would start parts of a broker.
        var proxy = (Proxy) ObjenesisHelper.newInstance(factory.createClass());
        proxy.setHandler((self, method, original, arguments) -> forward(type, delegate, method, arguments));
        return type.cast(proxy);
    }

    static UnsupportedOperationException needsInternals(String subject) {
        return new UnsupportedOperationException("the test needs Kafka's internals: " + subject);
    }

    private static Object forward(Class<?> type, Record delegate, Method method, Object[] arguments) throws Throwable {
        try {
            // Delegates are records, so this also finds `toString`.
            var target = delegate.getClass().getDeclaredMethod(method.getName(), method.getParameterTypes());
            target.setAccessible(true);
            return target.invoke(delegate, arguments);
        } catch (NoSuchMethodException e) {
            throw needsInternals(type.getSimpleName() + "." + method.getName());
        } catch (InvocationTargetException e) {
            throw e.getCause();
        }
    }
}
