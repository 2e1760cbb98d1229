// Intercepts pthread_exit in a callback. Only C can tell that from an exception: see thread_exit.rs.
#include <pthread.h>

void call_with_exit_handler(void (*body)(void *), void *argument, void (*on_exit)(void *)) {
    pthread_cleanup_push(on_exit, argument);
    body(argument);
    pthread_cleanup_pop(0);
}
