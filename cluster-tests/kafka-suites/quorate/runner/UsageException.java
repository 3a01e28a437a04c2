package quorate.runner;

/** A mistake in the arguments or in a list. */
final class UsageException extends RuntimeException {
    private static final long serialVersionUID = 1;

    UsageException(String message) {
        super(message);
    }
}
