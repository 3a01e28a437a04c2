/* Zig lacks this header of Apple's SDK. This is the part that mimalloc uses. */
enum { kCCSuccess = 0 };
