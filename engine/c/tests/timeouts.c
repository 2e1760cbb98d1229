// Every call ends by its timeout while the shard is blocked, at the node and at a client. The argument is a loopback address.
// tests/c/timeouts.rs fails for a function of synod.h that has no row here and is not listed as untimed.
#define _POSIX_C_SOURCE 200809L
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <synod.h>
#include <sys/stat.h>
#include <time.h>

// The limit for all calls is generous, but shorter than the 30 s of a call that ignores its timeout.
enum { TIMEOUT_MS = 200, LIMIT_SECONDS = 20, CALLERS_MAX = 128 };

typedef struct {
    synod_handle *handle;
    bool is_client;
    synod_writer *writer;
    synod_subscription *tail;
    int row;
    _Atomic(const char *) text;
    atomic_bool has_ended;
    bool is_expected;
} caller;

static sem_t is_blocked, may_return, has_ended;
static synod_config *empty_node;
static char new_address[64];

static void ok(synod_error *error) {
    if (error) printf("%s\n", error->message), exit(1);
}

static bool succeeds(synod_error *error) {
    if (error) printf("%u %s\n", error->code, error->message);
    synod_error_free(error);
    return !error;
}

static bool times_out(synod_error *error) {
    if (!error) return false;
    if (error->code != SYNOD_ERROR_UNAVAILABLE && error->code != SYNOD_ERROR_OUTCOME_UNKNOWN) return succeeds(error);
    synod_error_free(error);
    return true;
}

// Makes the call of the caller's row, and returns the number of rows.
static int call(caller *c) {
    const synod_request_id id = {{7}, 1};
    synod_result *r;
    uint64_t number;
    int row = 0;
#define ROW(outcome) if (row++ == c->row) atomic_store(&c->text, #outcome), c->is_expected = (outcome)
    ROW(times_out(synod_submit(c->handle, 1, "x", 1, TIMEOUT_MS, synod_wait(NULL))));
    ROW(times_out(synod_submit_once(c->handle, 1, id, "x", 1, TIMEOUT_MS, synod_wait(NULL))));
    ROW(times_out(synod_new_request_id(c->handle, 1, TIMEOUT_MS, synod_wait(NULL))));
    ROW(times_out(synod_query(c->handle, 1, SYNOD_STALE, "", 0, TIMEOUT_MS, synod_wait(NULL))));
    ROW(times_out(synod_read_index(c->handle, 1, SYNOD_LINEARIZABLE, TIMEOUT_MS, synod_wait(NULL))));
    ROW(times_out(synod_writer_open(c->handle, 2, false, TIMEOUT_MS, &c->writer)));
    ROW(times_out(synod_writer_open(c->handle, 2, true, TIMEOUT_MS, &c->writer)));
    ROW(times_out(synod_writer_append(c->writer, 0, "x", 1, synod_wait(NULL))));
    ROW(succeeds(synod_writer_append(c->writer, 0, "x", 1, synod_then(NULL, NULL))) && times_out(synod_writer_settle(c->writer, &number)));
    ROW(times_out(synod_writer_truncate(c->writer, 1, synod_wait(NULL))));
    ROW(times_out(synod_log_bounds(c->handle, 2, TIMEOUT_MS, synod_wait(NULL))));
    ROW(times_out(synod_log_truncate(c->handle, 2, 1, TIMEOUT_MS, synod_wait(NULL))));
    ROW(times_out(synod_log_seal(c->handle, 2, TIMEOUT_MS, synod_wait(NULL))));
    ROW(succeeds(synod_subscription_next(c->tail, TIMEOUT_MS, synod_wait(&r))) && !r->entry_count);
    ROW(times_out(synod_create_group(c->handle, 9, TIMEOUT_MS)));
    ROW(times_out(synod_drop_group(c->handle, 9, TIMEOUT_MS)));
    ROW(times_out(synod_set_retention(c->handle, 2, true, TIMEOUT_MS)));
    ROW(times_out(synod_wait_leader(c->handle, 1, TIMEOUT_MS, &number)));
    ROW(times_out(synod_transfer_leadership(c->handle, 1, 2, TIMEOUT_MS)));
    ROW(times_out(synod_register_node(c->handle, 2, new_address, false, TIMEOUT_MS)));
    ROW(times_out(synod_members(c->handle, 1, TIMEOUT_MS, &r)));
    ROW(times_out(synod_change_members(c->handle, 1, 0, SYNOD_ADD_VOTER, 2, TIMEOUT_MS)));
    ROW(times_out(synod_add_node(c->handle, 2, new_address, TIMEOUT_MS, NULL, NULL)));
    ROW(times_out(synod_replace_node(c->handle, 1, 2, new_address, TIMEOUT_MS, NULL, NULL)));
    ROW(times_out(synod_remove_node(c->handle, 1, TIMEOUT_MS, NULL, NULL)));
    ROW(times_out(synod_import_state(c->handle, 2, "prefix/include", 1, TIMEOUT_MS, NULL, NULL)));
    ROW(c->is_client || succeeds(synod_metrics(c->handle, &r)));
    ROW(c->is_client || (synod_error_free(synod_status(c->handle, &r)), true));
    ROW(c->is_client || times_out(synod_node_init_auto(empty_node, TIMEOUT_MS)));
    return row;
}

static void *run(void *argument) {
    caller *c = argument;
    call(c);
    c->has_ended = true;
    sem_post(&has_ended);
    return NULL;
}

static synod_error *apply(void *state, uint64_t first, const synod_bytes *entries, size_t count, synod_responder *to) {
    (void)state, (void)first, (void)entries, (void)count, (void)to;
    sem_post(&is_blocked), sem_wait(&may_return);
    return NULL;
}

static synod_error *open_machine(void *context, uint64_t group, const synod_machine **out) {
    static const synod_machine blocking = {.struct_size = sizeof blocking, .apply = apply};
    (void)context;
    if (group == 1) *out = &blocking;
    return NULL;
}

static synod_config *config_of(const char *dir, const char *members) {
    const char *keys[] = {"cluster", "0123456789abcdef0123456789abcdef", "node", "1", "groups", "2", "segment_mib", "4", "dir", dir, "members", members};
    synod_config *config;
    ok(synod_config_new(NULL, &config));
    for (size_t i = 0; i < sizeof keys / sizeof *keys; i += 2) ok(synod_config_set(config, keys[i], keys[i + 1]));
    return config;
}

int main(int argc, char **argv) {
    static caller callers[CALLERS_MAX];
    char members[128];
    if (argc != 2) return 2;
    sem_init(&is_blocked, 0, 0), sem_init(&may_return, 0, 0), sem_init(&has_ended, 0, 0);
    snprintf(new_address, sizeof new_address, "%s:7002", argv[1]);
    snprintf(members, sizeof members, "1=%s:7003,2=%s:7004", argv[1], argv[1]);
    mkdir("empty", 0700);
    empty_node = config_of("empty", members);
    snprintf(members, sizeof members, "1=%s:7001", argv[1]);
    synod_config *config = config_of("data", members);
    synod_options options = {.struct_size = sizeof options, .open_machine = open_machine};
    synod_handle *node, *client;
    ok(synod_node_init(config, SYNOD_ORIGIN_NEW));
    ok(synod_node_start(config, &options, &node));
    ok(synod_client_open(config, &client));

    const int count = 2 * call(&(caller){.row = -1});
    if (count > CALLERS_MAX) return 2;
    for (int i = 0; i < count; i++) {
        caller *c = &callers[i];
        c->row = i / 2, c->is_client = i % 2, c->handle = c->is_client ? client : node;
        // On a busy host, the opening may not fit into the writer's timeout.
        for (int tries = 1; !succeeds(synod_writer_open(c->handle, 2, false, TIMEOUT_MS, &c->writer)); tries++)
            if (tries == 300) return 1;
        ok(synod_subscribe(c->handle, 2, 1, &c->tail));
    }
    ok(synod_submit(node, 1, "blocks", 6, 0, synod_then(NULL, NULL)));
    sem_wait(&is_blocked);

    pthread_t thread;
    for (int i = 0; i < count; i++)
        if (pthread_create(&thread, NULL, run, &callers[i])) return 2;
    struct timespec limit;
    clock_gettime(CLOCK_REALTIME, &limit);
    limit.tv_sec += LIMIT_SECONDS;
    for (int i = 0; i < count; i++) sem_timedwait(&has_ended, &limit);
    int failures = 0;
    for (caller *c = callers; c < callers + count; c++) {
        const char *fault = !c->has_ended ? "outlasts its timeout" : !c->is_expected ? "has another outcome" : NULL;
        if (fault) failures++, printf("at a %s, this call %s: %s\n", c->is_client ? "client" : "node", fault, c->text);
    }
    // The shard stays blocked, so the node cannot stop.
    fflush(stdout);
    _Exit(failures > 0);
}
