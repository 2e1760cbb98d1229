/* Uses background checkpoints and the status of a one-node cluster. Run it in an empty directory: snapshots [ADDRESS] */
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

static uint64_t bytes;
static int snapshots, freed, restored;
static sem_t ready;

static synod_error *apply(void *state, uint64_t first, const synod_bytes *entries, size_t count, synod_responder *to) {
    (void)state, (void)first, (void)to;
    for (size_t i = 0; i < count; i++) bytes += entries[i].size;
    return NULL;
}
static synod_error *query(void *state, synod_bytes request, synod_responder *to) {
    (void)state, (void)request;
    return synod_respond(to, 0, &bytes, sizeof bytes);
}
static FILE *file_in(const char *directory, const char *mode) {
    char path[4096];
    snprintf(path, sizeof path, "%s/bytes", directory);
    return fopen(path, mode);
}
static synod_error *snapshot(void *state, void **out) {
    (void)state, __sync_fetch_and_add(&snapshots, 1);
    *out = memcpy(malloc(sizeof bytes), &bytes, sizeof bytes);
    return NULL;
}
static synod_error *write_snapshot(void *frozen, const char *directory) {
    FILE *file;
    MUST(!mkdir(directory, 0700) && (file = file_in(directory, "w")) && fwrite(frozen, sizeof bytes, 1, file) && !fclose(file));
    return NULL;
}
static void free_snapshot(void *frozen) { free(frozen), __sync_fetch_and_add(&freed, 1); }
static synod_error *restore(void *state, uint64_t index, const char *directory) {
    FILE *file = file_in(directory, "r");
    (void)state, restored++;
    MUST(index == 1 && file && fread(&bytes, sizeof bytes, 1, file) && !fclose(file));
    return NULL;
}
static synod_error *open_machine(void *context, uint64_t group, const synod_machine **out) {
    static const synod_machine table = {.struct_size = sizeof table, .apply = apply, .query = query, .restore = restore,
                                        .snapshot = snapshot, .write_snapshot = write_snapshot, .free_snapshot = free_snapshot};
    (void)context;
    if (group == 1) bytes = 0, *out = &table;
    return NULL;
}
static void on_event(void *context, const synod_event *e) {
    (void)context;
    if (e->kind == SYNOD_EVENT_LEADER_READY && e->group == 1) MUST(e->node == 1 && e->number), sem_post(&ready);
}

int main(int argc, char **argv) {
    char members[64];
    synod_config *config;
    synod_handle *node, *client;
    synod_result *r;
    synod_options options = {.struct_size = sizeof options, .open_machine = open_machine, .on_event = on_event};
    const uint64_t five = 5;
    sem_init(&ready, 0, 0);
    snprintf(members, sizeof members, "1=%s", argc > 1 ? argv[1] : "127.0.0.1:23992");
    const char *keys[] = {"cluster", "0123456789abcdef0123456789abcdef", "members", members, "node", "1", "dir", "data", "groups", "2", "segment_mib", "4"};
    OK(synod_config_new(NULL, &config));
    for (int i = 0; i < 12; i += 2) OK(synod_config_set(config, keys[i], keys[i + 1]));
    MUST(!mkdir("data", 0700));
    OK(synod_node_init(config, SYNOD_ORIGIN_NEW)); // The changelog's step for a sole member.
    OK(synod_node_init_auto(config, 0));
    OK(synod_node_start(config, &options, &node));
    sem_wait(&ready);

    GIVES(synod_submit(node, 1, "abc", 3, 0, synod_wait(&r)), r->index == 1);
    GIVES(synod_take_checkpoint(node, 1, synod_wait(&r)), r->index == 1);
    GIVES(synod_submit(node, 1, "de", 2, 0, synod_wait(&r)), r->index == 2);
    OK(synod_status(node, &r));
    MUST(r->group_count == 2 && r->groups[1]->group == 2);
    const synod_group_status *first = r->groups[0];
    MUST(first->group == 1 && first->state == SYNOD_GROUP_LEADER && first->leader == 1 && !first->follower_count);
    MUST(first->first_index == 1 && first->commit_index == 2 && first->applied_index == 2);
    synod_result_free(r);
    OK(synod_client_open(config, &client));
    FAILS(synod_status(client, &r), SYNOD_ERROR_INVALID);
    OK(synod_handle_free(client));
    OK(synod_handle_free(node));

    OK(synod_node_init_auto(config, 0));
    OK(synod_node_start(config, &options, &node));
    GIVES(synod_query(node, 1, SYNOD_LINEARIZABLE, NULL, 0, 0, synod_wait(&r)), r->response.size == sizeof five && !memcmp(r->response.data, &five, sizeof five));
    OK(synod_handle_free(node));
    synod_config_free(config);
    MUST(snapshots && snapshots == freed && restored);
    printf("ok: the released C interface works with libsynod %s\n", synod_version());
    return 0;
}
