// Calls the functions of synod.h, rightly and wrongly. The argument is a loopback address to listen on.
#define _GNU_SOURCE
#include <assert.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <synod.h>
#include <sys/stat.h>
#include <unistd.h>

#define OK(call) expect(call, 0, "", __LINE__)
#define FAILS(code, words, call) expect(call, SYNOD_ERROR_##code, words, __LINE__)
#define UNTIL(condition) while (!(condition)) usleep(1000)
#define WAIT synod_wait(new_result())

static const char *host;
static synod_result *result;
static atomic_int machines, restores, drops, leader_events, messages;

static void expect(synod_error *error, uint32_t code, const char *words, int line) {
    if (error ? error->code != code || !strstr(error->message, words) : code != 0) {
        fprintf(stderr, "line %d: code %u: %s\n", line, error ? error->code : 0, error ? error->message : "no error");
        abort();
    }
    synod_error_free(error);
}

static synod_result **new_result(void) {
    synod_result_free(result);
    result = NULL;
    return &result;
}

static bool equals(synod_bytes bytes, const char *text) {
    return bytes.size == strlen(text) && !memcmp(bytes.data, text, bytes.size);
}

// A node of its own cluster, whose members are 1 to `nodes`.
static synod_config *config_of(int cluster, int node, int nodes) {
    synod_config *config;
    char text[256], *end = text;
    OK(synod_config_new(NULL, &config));
    for (int id = 1; id <= nodes; id++) end += sprintf(end, "%d=%s:70%d%d ", id, host, cluster, id);
    OK(synod_config_set(config, "members", text));
    OK(synod_config_set(config, "cluster", (sprintf(text, "%032d", cluster), text)));
    OK(synod_config_set(config, "node", (sprintf(text, "%d", node), text)));
    OK(synod_config_set(config, "dir", (sprintf(text, "data-%d-%d", cluster, node), text)));
    OK(synod_config_set(config, "segment_mib", "4"));
    return config;
}

static bool blocks_sigpipe(void) {
    sigset_t mask;
    return !pthread_sigmask(SIG_BLOCK, NULL, &mask) && sigismember(&mask, SIGPIPE);
}

// Counts entries, and responds with the entry itself.
typedef struct {
    synod_machine table;
    long count;
    bool has_uid;
    uint8_t uid[16];
} counter;

static synod_error *apply(void *state, uint64_t first, const synod_bytes *entries, size_t count, synod_responder *to) {
    counter *self = state;
    assert(first == self->count + 1ul && blocks_sigpipe());
    self->count += count;
    for (size_t i = 0; i < count; i++) OK(synod_respond(to, i, entries[i].data, entries[i].size));
    FAILS(INVALID, "position", synod_respond(to, count, "", 0));
    FAILS(IN_CALLBACK, "", synod_may_block());
    return NULL;
}

static synod_error *query(void *state, synod_bytes request, synod_responder *to) {
    char text[32];
    if (request.size) return synod_error_new("no such query \xff");
    return synod_respond(to, 0, text, sprintf(text, "%ld", ((counter *)state)->count));
}

static FILE *open_count(const char *directory, const char *mode) {
    char path[512];
    sprintf(path, "%s/count", directory);
    return fopen(path, mode);
}

static synod_error *checkpoint(void *state, const char *directory) {
    assert(!mkdir(directory, 0700));
    FILE *file = open_count(directory, "w");
    fprintf(file, "%ld", ((counter *)state)->count);
    return fclose(file) ? synod_error_new(NULL) : NULL;
}

static synod_error *restore(void *state, uint64_t index, const char *directory) {
    counter *self = state;
    FILE *file = open_count(directory, "r");
    assert(fscanf(file, "%ld", &self->count) == 1 && self->count == (long)index && !fclose(file));
    restores++;
    return NULL;
}

static void dropped(void *state) { drops += !!state; }

static atomic_int stored_uids;

static synod_error *store_uid(void *state, const uint8_t *uid) {
    counter *self = state;
    memcpy(self->uid, uid, sizeof self->uid);
    self->has_uid = true;
    stored_uids++;
    return NULL;
}

static bool stored_uid(void *state, uint8_t *uid) {
    counter *self = state;
    memcpy(uid, self->uid, sizeof self->uid);
    return self->has_uid;
}

static void destroy(void *state) {
    free(state);
    machines--;
}

// Odd groups have counters. The context is the size of their table.
static synod_error *open_machine(void *context, uint64_t group, const synod_machine **table) {
    if (group % 2 == 0) return NULL;
    counter *self = calloc(1, sizeof *self);
    self->table = (synod_machine){(size_t)context, self, apply, query, destroy, NULL, checkpoint, restore, dropped, NULL,
                                  NULL, NULL, NULL, store_uid, stored_uid};
    machines++;
    *table = &self->table;
    return NULL;
}

static void on_event(void *context, const synod_event *event) {
    leader_events += context && event->kind == SYNOD_EVENT_LEADER_CHANGED && event->group == 1 && event->node == 1;
}

static void on_message(void *count, uint32_t level, const char *message) {
    assert(level >= SYNOD_LOG_ERROR && level <= SYNOD_LOG_INFO && *message);
    ++*(atomic_int *)count;
}

static const synod_options options = {sizeof options, (void *)sizeof(synod_machine), open_machine, 1, on_event, 0, 0};

static synod_handle *start(synod_config *config, synod_origin origin) {
    synod_handle *node;
    OK(synod_node_init(config, origin));
    OK(synod_node_start(config, &options, &node));
    synod_config_free(config);
    return node;
}

static synod_handle *open_client(synod_config *config) {
    synod_handle *client;
    OK(synod_client_open(config, &client));
    synod_config_free(config);
    return client;
}

static void never(void *context, const synod_error *error, const synod_result *outcome) {
    assert(!context && !error && !outcome);
}

static void null_pointers(void) {
    synod_handle *handle = (void *)1;
    synod_writer *writer;
    synod_subscription *subscription;
    synod_completion done = synod_then(never, NULL);
    uint64_t number;
    synod_error *errors[] = {
        synod_config_new(NULL, NULL), synod_config_set(NULL, "a", "b"), synod_node_init(NULL, 0),
        synod_node_start(NULL, NULL, &handle), synod_client_open(NULL, &handle), synod_stop(NULL),
        synod_metrics(NULL, &result), synod_respond(NULL, 0, "", 0), synod_submit(NULL, 1, "", 0, 0, done),
        synod_submit_once(NULL, 1, (synod_request_id){{0}, 0}, "", 0, 0, done), synod_query(NULL, 1, 0, "", 0, 0, done),
        synod_read_index(NULL, 1, 0, 0, done), synod_take_checkpoint(NULL, 1, done),
        synod_writer_open(NULL, 1, true, 0, &writer), synod_writer_opened_at(NULL, &result),
        synod_writer_append(NULL, 0, "", 0, done), synod_writer_settle(NULL, &number),
        synod_writer_truncate(NULL, 1, done), synod_log_bounds(NULL, 1, 0, done), synod_log_seal(NULL, 1, 0, done),
        synod_log_truncate(NULL, 1, 1, 0, done), synod_subscribe(NULL, 1, 1, &subscription),
        synod_subscription_next(NULL, 0, done), synod_create_group(NULL, 2, 0), synod_drop_group(NULL, 2, 0),
        synod_set_retention(NULL, 1, true, 0), synod_wait_leader(NULL, 1, 0, NULL), synod_members(NULL, 1, 0, NULL),
        synod_transfer_leadership(NULL, 1, 2, 0), synod_register_node(NULL, 2, NULL, false, 0),
        synod_change_members(NULL, 1, 0, SYNOD_ADD_VOTER, 2, 0), synod_set_logger(SYNOD_LOG_INFO, NULL, NULL)};
    for (size_t i = 0; i < sizeof errors / sizeof *errors; i++) FAILS(INVALID, "is NULL", errors[i]);
    assert(!handle && !writer && !subscription);
    OK(synod_handle_free(NULL));
    synod_config_free(NULL);
    synod_writer_free(NULL);
    synod_subscription_free(NULL);
}

static void configs_and_other_headers(void) {
    synod_config *config;
    synod_handle *node;
    FAILS(INVALID, "UTF-8", synod_config_new("\xff", &config));
    OK(synod_config_new("missing.toml", &config));
    FAILS(IO, "missing.toml", synod_client_open(config, &node));
    synod_config_free(config);

    config = config_of(1, 1, 1);
    FAILS(INVALID, "`value` is not UTF-8", synod_config_set(config, "zone", "\xc3"));
    FAILS(NOT_FOUND, "", synod_node_start(config, NULL, &node));
    FAILS(INVALID, "99 is not", synod_node_init(config, 99));
    OK(synod_node_init(config, SYNOD_ORIGIN_NEW));
    FAILS(EXISTS, "", synod_node_init(config, SYNOD_ORIGIN_NEW));

    struct { synod_options known; size_t added; } newer = {{0}, 1};
    FAILS(INVALID, "struct_size", synod_node_start(config, &newer.known, &node));
    newer.known.struct_size = sizeof newer;
    FAILS(NEEDS_UPGRADE, "upgrade the library", synod_node_start(config, &newer.known, &node));
    newer.added = 0;
    OK(synod_node_start(config, &newer.known, &node));
    OK(synod_handle_free(node));

    size_t older[3] = {sizeof older, offsetof(synod_machine, restore), (size_t)open_machine};
    FAILS(OTHER, "both or neither", synod_node_start(config, (void *)older, &node));
    older[1] = offsetof(synod_machine, checkpoint);
    OK(synod_node_start(config, (void *)older, &node));
    FAILS(INVALID, "takes no checkpoints", synod_take_checkpoint(node, 1, WAIT));
    OK(synod_handle_free(node));

    OK(synod_config_set(config, "shard", "2"));
    FAILS(INVALID, "did you mean `shards`", synod_node_start(config, NULL, &node));
    synod_config_free(config);
}

static void tries_to_block(void *handle, const synod_error *error, const synod_result *outcome) {
    synod_writer *writer;
    assert(!error && outcome->index == 2);
    FAILS(IN_CALLBACK, "deadlock", synod_submit(handle, 1, "", 0, 0, synod_wait(NULL)));
    FAILS(IN_CALLBACK, "", synod_writer_open(handle, 1, true, 0, &writer));
    FAILS(IN_CALLBACK, "", synod_create_group(handle, 9, 0));
    FAILS(IN_CALLBACK, "", synod_stop(handle));
    FAILS(IN_CALLBACK, "", synod_handle_free(handle));
    OK(synod_submit(handle, 1, "third", 5, 0, synod_then(NULL, NULL)));
}

static void is_stuck(void *step, const synod_error *error, const synod_result *outcome) {
    *(atomic_int *)step = !error && outcome;
    UNTIL(*(atomic_int *)step == 2);
}

static void timeouts_need_no_callback_thread(synod_handle *node) {
    static atomic_int step;
    synod_subscription *idle;
    OK(synod_read_index(node, 1, SYNOD_STALE, 0, synod_then(is_stuck, &step)));
    UNTIL(step == 1);
    OK(synod_subscribe(node, 1, 100, &idle));
    OK(synod_subscription_next(idle, 10, WAIT));
    assert(result->index == 100 && result->entry_count == 0 && !result->is_sealed);
    synod_subscription_free(idle);
    step = 2;
}

static void state_machines(void) {
    synod_handle *node = start(config_of(2, 1, 1), SYNOD_ORIGIN_NEW), *client = open_client(config_of(2, 1, 1));
    OK(synod_new_request_id(client, 1, 0, WAIT));
    synod_request_id id = result->request_id, key = synod_remembered_for((synod_request_id){{7}, 0}, 31);
    FAILS(INVALID, "at least 62", synod_submit_once(node, 1, key, "", 0, 0, WAIT));
    FAILS(INVALID, "at least 62", synod_submit_once(client, 1, key, "", 0, 0, WAIT));
    FAILS(INVALID, "`data` is NULL", synod_submit(node, 1, NULL, 1, 0, WAIT));
    FAILS(TOO_LARGE, "64 MiB", synod_submit(node, 1, "", SIZE_MAX, 0, WAIT));
    FAILS(NOT_FOUND, "", synod_submit(client, 77, "", 0, 0, WAIT));
    OK(synod_submit(client, 1, NULL, 0, 0, WAIT));
    assert(result->index == 1 && result->has_response && equals(result->response, ""));
    OK(synod_submit_once(node, 1, id, "once", 4, 0, synod_then(tries_to_block, node)));
    UNTIL((OK(synod_read_index(client, 1, SYNOD_QUORUM, 0, WAIT)), result->index == 3));
    OK(synod_submit_once(client, 1, id, "once", 4, 0, WAIT));
    assert(result->index == 2 && equals(result->response, "once"));
    FAILS(CONFLICT, "", synod_submit_once(node, 1, id, "else", 4, 0, WAIT));
    FAILS(REFUSED, "no such query", synod_query(node, 1, SYNOD_STALE, "?", 1, 0, WAIT));
    FAILS(REFUSED, "no such query", synod_query(client, 1, SYNOD_STALE, "?", 1, 0, WAIT));
    OK(synod_query(client, 1, SYNOD_QUORUM, NULL, 0, 0, WAIT));
    assert(equals(result->response, "3"));
    FAILS(NOT_FOUND, "", synod_query(node, 77, SYNOD_STALE, "", 0, 0, WAIT));
    FAILS(INVALID, "synod_consistency", synod_read_index(node, 1, 9, 0, WAIT));
    timeouts_need_no_callback_thread(node);
    OK(synod_metrics(node, new_result()));
    assert(strstr(result->text, synod_version()));
    OK(synod_take_checkpoint(node, 1, WAIT));
    assert(result->index == 3);
    OK(synod_handle_free(node));
    assert(machines == 0 && leader_events > 0);

    node = start(config_of(2, 1, 1), SYNOD_ORIGIN_AUTO);
    OK(synod_query(node, 1, SYNOD_LINEARIZABLE, NULL, 0, 0, WAIT));
    assert(restores == 1 && equals(result->response, "3"));
    OK(synod_create_group(client, 3, 0));
    FAILS(EXISTS, "", synod_create_group(node, 3, 0));
    drops = 0;
    OK(synod_drop_group(node, 3, 0));
    UNTIL(drops == 1 && machines == 1);
    OK(synod_handle_free(client));
    OK(synod_handle_free(node));
}

static void in_order(void *last, const synod_error *error, const synod_result *outcome) {
    assert(!error && outcome->index == ++*(atomic_ulong *)last);
}

static atomic_ulong tailed;
static atomic_bool has_ended;

static void tail(void *subscription, const synod_error *error, const synod_result *outcome) {
    assert(!error && outcome->index == tailed + 1 && blocks_sigpipe());
    tailed += outcome->entry_count;
    if (outcome->is_sealed) {
        synod_subscription_free(subscription);
        has_ended = true;
    } else {
        OK(synod_subscription_next(subscription, 1, synod_then(tail, subscription)));
    }
}

static void logs(synod_handle *handle, synod_handle *rival, uint64_t group) {
    synod_writer *old, *new;
    synod_subscription *subscription;
    atomic_ulong committed = tailed = has_ended = 0;
    uint64_t count;
    OK(synod_create_group(handle, group, 0));
    OK(synod_writer_open(handle, group, true, 0, &old));
    OK(synod_set_retention(handle, group, true, 0));
    OK(synod_subscribe(handle, group, 1, &subscription));
    OK(synod_subscription_next(subscription, 0, synod_then(tail, subscription)));
    FAILS(BUSY, "in flight", synod_subscription_next(subscription, 0, WAIT));
    // More than fits into the writer's queue.
    static const char entry[48 << 10];
    for (int i = 0; i < 1000; i++) OK(synod_writer_append(old, 0, entry, sizeof entry, synod_then(in_order, &committed)));
    UNTIL(committed == 1000);
    FAILS(CONFLICT, "", synod_writer_append(old, 5, "", 0, WAIT));

    OK(synod_writer_open(rival, group, true, 0, &new));
    OK(synod_writer_opened_at(new, new_result()));
    assert(result->next_index == 1001 && result->writer_epoch == 2);
    FAILS(FENCED, "", synod_writer_append(old, 0, "late", 4, WAIT));
    FAILS(FENCED, "", synod_writer_truncate(old, 2, WAIT));
    OK(synod_writer_settle(old, &count));
    OK(synod_writer_append(new, 1001, "last", 4, WAIT));
    OK(synod_log_seal(handle, group, 0, WAIT));
    UNTIL(has_ended);
    assert(count == 1000 && tailed == 1001 && result->index == 1002);
    FAILS(SEALED, "", synod_writer_append(new, 0, "", 0, WAIT));
    OK(synod_log_truncate(handle, group, 1001, 0, WAIT));
    OK(synod_log_bounds(handle, group, 0, WAIT));
    assert(result->first_index == 1001 && result->is_sealed);

    OK(synod_subscribe(handle, group, 1, &subscription));
    for (int i = 0; i < 2; i++) FAILS(TRIMMED, "1001", synod_subscription_next(subscription, 0, WAIT));
    synod_subscription_free(subscription);
    OK(synod_subscribe(handle, group, 1001, &subscription));
    OK(synod_subscription_next(subscription, 0, WAIT));
    assert(result->entry_count == 1 && equals(result->entries[0], "last"));
    synod_subscription_free(subscription);
    synod_writer_free(old);
    synod_writer_free(new);
    OK(synod_drop_group(handle, group, 0));
}

typedef struct {
    synod_handle *handle;
    synod_writer *writer;
    atomic_int accepted, completed;
} load;

// Each call has its own allocation, so the sanitizers report a callback that runs twice or never.
static void once(void *ticket, const synod_error *error, const synod_result *outcome) {
    assert(!error != !outcome);
    (*(load **)ticket)->completed++;
    free(ticket);
}

static void *call_until_stopped(void *argument) {
    load *of = argument;
    for (int i = 0;; i++, usleep(100)) {
        load **ticket = malloc(sizeof *ticket);
        *ticket = of;
        synod_completion done = synod_then(once, ticket);
        synod_error *error = i % 3 == 0   ? synod_submit(of->handle, 1, "x", 1, UINT32_MAX, done)
                             : i % 3 == 1 ? synod_read_index(of->handle, 1, SYNOD_QUORUM, UINT32_MAX, done)
                                          : synod_writer_append(of->writer, 0, "x", 1, done);
        if (error) {
            assert(!error->may_have_taken_effect);
            FAILS(STOPPED, "", error);
            free(ticket);
            return NULL;
        }
        of->accepted++;
    }
}

static void *block_until_stopped(void *subscription) {
    FAILS(STOPPED, "", synod_subscription_next(subscription, UINT32_MAX, synod_wait(NULL)));
    return NULL;
}

// Stops `first` and then `handle`, while calls of `handle` are in flight.
static void stop_under_load(synod_handle *first, synod_handle *handle) {
    load of = {.handle = handle};
    synod_subscription *subscription;
    pthread_t threads[3];
    OK(synod_writer_open(handle, 1, false, UINT32_MAX, &of.writer));
    OK(synod_subscribe(handle, 1, 1 << 30, &subscription));
    for (int i = 0; i < 2; i++) pthread_create(&threads[i], NULL, call_until_stopped, &of);
    pthread_create(&threads[2], NULL, block_until_stopped, subscription);
    UNTIL(of.completed > 300);
    OK(synod_stop(first));
    UNTIL(first == handle || of.accepted > of.completed + 300);
    OK(synod_stop(handle));
    int completed = of.completed;
    for (int i = 0; i < 3; i++) pthread_join(threads[i], NULL);
    assert(completed == of.accepted);
    OK(synod_handle_free(handle));
    FAILS(STOPPED, "", synod_writer_append(of.writer, 0, "", 0, WAIT));
    synod_writer_free(of.writer);
    synod_subscription_free(subscription);
}

static void a_cluster(void) {
    synod_handle *node = start(config_of(3, 1, 1), SYNOD_ORIGIN_NEW), *client = open_client(config_of(3, 1, 1));
    uint64_t leader;
    char address[64];
    OK(synod_wait_leader(node, synod_catalog_group(0), 0, &leader));
    logs(node, client, 2);
    logs(client, node, 4);

    sprintf(address, "%s:7032", host);
    FAILS(INVALID, "", synod_register_node(node, 2, "no port", false, 0));
    OK(synod_register_node(node, 2, address, false, 0));
    OK(synod_register_node(client, 2, address, false, 0));
    synod_handle *second = start(config_of(3, 2, 2), SYNOD_ORIGIN_JOIN);
    OK(synod_members(node, 1, 0, new_result()));
    FAILS(CONFLICT, "", synod_change_members(node, 1, result->version + 1, SYNOD_ADD_VOTER, 2, 0));
    OK(synod_change_members(client, 1, result->version, SYNOD_ADD_VOTER, 2, 0));
    OK(synod_members(client, 1, 0, new_result()));
    assert(result->voter_count == 2 && result->voters[0] + result->voters[1] == 3);
    OK(synod_transfer_leadership(client, 1, 2, 0));
    OK(synod_wait_leader(client, 1, 0, &leader));
    assert(leader == 2);

    stop_under_load(client, client);
    stop_under_load(second, node);
    OK(synod_handle_free(second));
    node = start(config_of(4, 1, 1), SYNOD_ORIGIN_NEW);
    stop_under_load(node, open_client(config_of(4, 1, 1)));
    OK(synod_handle_free(node));
}

static void on_progress(void *is_complete, uint64_t done, uint64_t total, const char *text) {
    assert(done <= total && *text);
    *(bool *)is_complete = total > 0 && done == total;
}

// A counter begins at 5 on one node, and ends up on another.
static void existing_data_and_new_nodes(void) {
    synod_handle *first = start(config_of(7, 1, 1), SYNOD_ORIGIN_NEW), *client = open_client(config_of(7, 1, 1));
    bool is_complete[3] = {0};
    char address[64];
    OK(checkpoint(&(counter){.count = 5}, "existing"));
    FAILS(INVALID, "directory", synod_import_state(first, 1, "existing/count", 5, 0, NULL, NULL));
    OK(synod_import_state(first, 1, "existing", 5, 0, on_progress, &is_complete[0]));

    synod_handle *second = start(config_of(7, 2, 2), SYNOD_ORIGIN_JOIN);
    OK(synod_add_node(first, 2, (sprintf(address, "%s:7072", host), address), 0, on_progress, &is_complete[1]));
    synod_handle *third = start(config_of(7, 3, 3), SYNOD_ORIGIN_JOIN);
    OK(synod_replace_node(client, 2, 3, (sprintf(address, "%s:7073", host), address), 0, on_progress, &is_complete[2]));
    FAILS(NOT_FOUND, "no node 9", synod_remove_node(third, 9, 0, NULL, NULL));
    OK(synod_remove_node(third, 1, 0, NULL, NULL));
    assert(is_complete[0] && is_complete[1] && is_complete[2] && stored_uids > 0);
    OK(synod_handle_free(client));
    OK(synod_handle_free(first));
    OK(synod_handle_free(second));

    OK(synod_query(third, 1, SYNOD_LINEARIZABLE, "", 0, 0, WAIT));
    assert(equals(result->response, "5"));
    OK(synod_status(third, new_result()));
    assert(result->groups[0]->leader == 3 && result->groups[0]->term > 0);
    OK(synod_handle_free(third));
}

static synod_config *with_tls(const char *holder) {
    synod_config *config = config_of(9, 1, 1);
    char file[64];
    OK(synod_config_set(config, "tls.ca", "certs/ca.pem"));
    OK(synod_config_set(config, "tls.certificate", (sprintf(file, "certs/%s.pem", holder), file)));
    OK(synod_config_set(config, "tls.key", (sprintf(file, "certs/%s.key", holder), file)));
    return config;
}

static void certificates(void) {
    synod_handle *node = start(with_tls("node-1"), SYNOD_ORIGIN_NEW);
    synod_handle *writer = open_client(with_tls("client-write")), *reader = open_client(with_tls("client-read"));
    OK(synod_submit(writer, 1, "secret", 6, 0, WAIT));
    FAILS(DENIED, "write", synod_submit(reader, 1, "secret", 6, 0, WAIT));
    OK(synod_handle_free(writer));
    OK(synod_handle_free(reader));
    OK(synod_handle_free(node));
    synod_config *missing = with_tls("nobody");
    FAILS(IO, "nobody", synod_client_open(missing, &reader));
    synod_config_free(missing);
}

int main(int argc, char **argv) {
    assert(argc == 2);
    host = argv[1];
    struct sigaction before[NSIG] = {0}, after;
    for (int number = 1; number < NSIG; number++) sigaction(number, NULL, &before[number]);
    OK(synod_set_logger(SYNOD_LOG_INFO, on_message, &messages));
    FAILS(INVALID, "already", synod_set_logger(SYNOD_LOG_INFO, on_message, NULL));
    null_pointers();
    configs_and_other_headers();
    state_machines();
    a_cluster();
    existing_data_and_new_nodes();
    certificates();
    assert(machines == 0 && messages > 0 && !blocks_sigpipe());
    for (int number = 1; number < NSIG; number++)
        assert(sigaction(number, NULL, &after) || after.sa_handler == before[number].sa_handler);
}
