/* Uses most of synod.h, on a one-node cluster. Run it in an empty directory: calls [ADDRESS] */
#define _POSIX_C_SOURCE 200809L
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <synod.h>
#include <sys/stat.h>

#define MUST(that) ((that) ? (void)0 : (printf("line %d: not %s\n", __LINE__, #that), exit(1)))
#define FAILS(call, code) expect(call, code, __LINE__)
#define OK(call) FAILS(call, 0)
#define GIVES(call, that) (OK(call), MUST(that), synod_result_free(r))

static void expect(synod_error *error, uint32_t code, int line) {
    if ((error ? error->code : 0) != code) printf("line %d: %u %s\n", line, error ? error->code : 0, error ? error->message : "success"), exit(1);
    synod_error_free(error);
}

typedef struct { synod_machine table; uint64_t bytes, index; } sum;
static int opened, destroyed, restored, drops, leaders;

static int is(synod_bytes bytes, const char *text) { return bytes.size == strlen(text) && !memcmp(bytes.data, text, bytes.size); }
static synod_error *tell(sum *s, synod_responder *to, size_t position) {
    char text[24];
    return synod_respond(to, position, text, (size_t)sprintf(text, "%llu", (unsigned long long)s->bytes));
}
static synod_error *apply(void *state, uint64_t first, const synod_bytes *entries, size_t count, synod_responder *to) {
    sum *s = state;
    MUST(first == s->index + 1);
    for (size_t i = 0; i < count; i++) s->bytes += entries[i].size, s->index++, OK(tell(s, to, i));
    return NULL;
}
static synod_error *query(void *s, synod_bytes request, synod_responder *to) { return is(request, "bad") ? synod_error_new("bad") : tell(s, to, 0); }
static synod_error *before_propose(void *s, synod_bytes entry, synod_responder *to) {
    (void)s;
    return is(entry, "bad") ? synod_error_new("bad") : is(entry, "?") ? synod_respond(to, 0, "four", 4) : NULL;
}
static FILE *file_in(const char *directory, const char *mode) {
    char path[4096];
    snprintf(path, sizeof path, "%s/sum", directory);
    return fopen(path, mode);
}
static synod_error *checkpoint(void *s, const char *directory) {
    FILE *file;
    MUST(!mkdir(directory, 0700) && (file = file_in(directory, "w")) && fwrite(&((sum *)s)->bytes, 8, 1, file) && !fclose(file));
    return NULL;
}
static synod_error *restore(void *s, uint64_t index, const char *directory) {
    FILE *file = file_in(directory, "r");
    MUST(file && fread(&((sum *)s)->bytes, 8, 1, file) && !fclose(file));
    ((sum *)s)->index = index, restored++;
    return NULL;
}
static uint64_t durable_index(void *s) { return (void)s, 0; }
static void dropped(void *s) { (void)s, drops++; }
static void destroy(void *s) { free(s), __sync_fetch_and_add(&destroyed, 1); }
static synod_error *open_machine(void *context, uint64_t group, const synod_machine **out) {
    if (group == 2) return NULL;
    sum *s = calloc(1, sizeof *s);
    s->table = (synod_machine){.struct_size = sizeof s->table, .state = s, .apply = apply, .query = query, .destroy = destroy,
                               .durable_index = group == 1 ? NULL : durable_index, .checkpoint = checkpoint, .restore = restore,
                               .dropped = dropped, .before_propose = before_propose};
    *out = &s->table, ++*(int *)context;
    return NULL;
}
static void on_event(void *context, const synod_event *e) { leaders += context && e->text && e->kind == SYNOD_EVENT_LEADER_CHANGED && e->group == 1 && e->node == 1; }
static void on_fatal(void *context, const char *reason) { (void)context, puts(reason), exit(1); }
static void on_log(void *context, uint32_t level, const char *message) { MUST(!context && message && level <= SYNOD_LOG_INFO); }
static void post(void *done, const synod_error *error, const synod_result *result) {
    MUST(!error && result->index);
    FAILS(synod_may_block(), SYNOD_ERROR_IN_CALLBACK);
    sem_post(done);
}

int main(int argc, char **argv) {
    char members[64];
    synod_config *config;
    synod_handle *node, *client;
    synod_writer *shared, *writer;
    synod_subscription *tail;
    synod_result *r;
    synod_request_id id = {{7}, 1};
    synod_options options = {.struct_size = sizeof options, .context = &opened, .open_machine = open_machine, .apply_threads = 1,
                             .on_event = on_event, .on_fatal = on_fatal, .staging_dir = "."};
    uint64_t number;
    sem_t done;
    sem_init(&done, 0, 0);
    snprintf(members, sizeof members, "1=%s", argc > 1 ? argv[1] : "127.0.0.1:23990");
    const char *keys[] = {"cluster", "0123456789abcdef0123456789abcdef", "members", members, "node", "1", "dir", "data", "groups", "2", "segment_mib", "4"};
    OK(synod_set_logger(SYNOD_LOG_INFO, on_log, NULL));
    OK(synod_config_new(NULL, &config));
    for (int i = 0; i < 12; i += 2) OK(synod_config_set(config, keys[i], keys[i + 1]));
    FAILS(synod_node_start(config, NULL, &node), SYNOD_ERROR_NOT_FOUND);
    OK(synod_node_init(config, SYNOD_ORIGIN_NEW));
    OK(synod_node_init(config, SYNOD_ORIGIN_AUTO));
    OK(synod_node_start(config, &options, &node));
    OK(synod_client_open(config, &client));
    OK(synod_wait_leader(node, synod_catalog_group(0), 0, &number)), MUST(number == 1);

    GIVES(synod_submit(node, 1, "abc", 3, 0, synod_wait(&r)), r->index == 1 && r->has_response && is(r->response, "3"));
    GIVES(synod_submit(client, 1, "?", 1, 0, synod_wait(&r)), is(r->response, "7"));
    FAILS(synod_submit(node, 1, "bad", 3, 0, synod_wait(NULL)), SYNOD_ERROR_REFUSED);
    for (int i = 0; i < 2; i++) GIVES(synod_submit_once(i ? client : node, 1, id, "x", 1, 0, synod_wait(&r)), r->index == 3 && is(r->response, "8"));
    GIVES(synod_take_checkpoint(node, 1, synod_wait(&r)), r->index == 3);
    OK(synod_submit(node, 1, "yz", 2, 0, synod_then(post, &done))), sem_wait(&done);
    GIVES(synod_read_index(client, 1, SYNOD_QUORUM, 0, synod_wait(&r)), r->index == 4);
    FAILS(synod_query(node, 1, SYNOD_STALE, "bad", 3, 0, synod_wait(NULL)), SYNOD_ERROR_REFUSED);

    OK(synod_set_retention(client, 2, true, 0));
    OK(synod_writer_open(node, 2, false, 0, &shared));
    GIVES(synod_writer_append(shared, 0, "one", 3, synod_wait(&r)), r->index == 1);
    OK(synod_writer_open(client, 2, true, 0, &writer));
    GIVES(synod_writer_opened_at(writer, &r), r->next_index == 2 && r->writer_epoch == 1);
    FAILS(synod_writer_append(shared, 0, "late", 4, synod_wait(NULL)), SYNOD_ERROR_FENCED);
    OK(synod_writer_append(writer, 2, "two", 3, synod_then(NULL, NULL)));
    OK(synod_writer_append(writer, 0, "three", 5, synod_then(post, &done))), sem_wait(&done);
    OK(synod_writer_settle(writer, &number)), MUST(number == 2);
    OK(synod_writer_truncate(writer, 2, synod_wait(NULL)));
    OK(synod_log_truncate(node, 2, 3, 0, synod_wait(NULL)));
    GIVES(synod_log_seal(node, 2, 0, synod_wait(&r)), r->is_sealed && r->index == 4);
    GIVES(synod_log_bounds(client, 2, 0, synod_wait(&r)), r->first_index == 3 && r->next_index == 4 && r->is_sealed);
    OK(synod_subscribe(node, 2, 3, &tail));
    GIVES(synod_subscription_next(tail, 0, synod_wait(&r)), r->index == 3 && r->entry_count == 1 && is(r->entries[0], "three"));
    GIVES(synod_subscription_next(tail, 0, synod_wait(&r)), r->is_sealed && !r->entry_count);
    synod_subscription_free(tail), synod_writer_free(shared), synod_writer_free(writer);

    OK(synod_create_group(node, 100, 0));
    FAILS(synod_create_group(client, 100, 0), SYNOD_ERROR_EXISTS);
    OK(synod_submit(node, 100, NULL, 0, 0, synod_wait(NULL)));
    OK(synod_drop_group(client, 100, 0));
    GIVES(synod_members(node, 1, 0, &r), (number = r->version, r->voter_count == 1 && r->voters[0] == 1));
    FAILS(synod_change_members(node, 1, number + 9, SYNOD_REMOVE_VOTER, 1, 0), SYNOD_ERROR_CONFLICT);
    FAILS(synod_register_node(node, 2, "", false, 0), SYNOD_ERROR_INVALID);
    OK(synod_transfer_leadership(node, 1, 1, 0));
    GIVES(synod_metrics(node, &r), strstr(r->text, "synod_"));
    OK(synod_handle_free(client));
    OK(synod_stop(node));
    FAILS(synod_submit(node, 1, "x", 1, 0, synod_wait(NULL)), SYNOD_ERROR_STOPPED);
    OK(synod_handle_free(node));

    OK(synod_node_start(config, &options, &node));
    GIVES(synod_query(node, 1, SYNOD_LINEARIZABLE, NULL, 0, 0, synod_wait(&r)), is(r->response, "10"));
    OK(synod_handle_free(node));
    synod_config_free(config);
    MUST(opened == destroyed && restored && drops && leaders);
    printf("ok: the released C interface works with libsynod %s\n", synod_version());
    return 0;
}
