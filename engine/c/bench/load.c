// A node that keeps entries of 128 bytes in flight in the groups that it leads, and prints its commits per second.
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <synod.h>
#include <unistd.h>

static synod_handle *node;
static atomic_ulong commits;

static void must(synod_error *error) {
    if (!error) return;
    fprintf(stderr, "%s\n", error->message);
    exit(1);
}

static void submit_next(void *group, const synod_error *error, const synod_result *result) {
    static const char entry[128];
    if (error) return;
    if (result) commits++;
    synod_error_free(synod_submit(node, (uintptr_t)group, entry, sizeof entry, 0, synod_then(submit_next, group)));
}

int main(int argc, char **argv) {
    if (argc != 5) must(synod_error_new("usage: load CONFIG NODE GROUPS IN_FLIGHT"));
    synod_config *config;
    must(synod_config_new(argv[1], &config));
    must(synod_node_init(config, SYNOD_ORIGIN_NEW));
    must(synod_node_start(config, NULL, &node));
    synod_config_free(config);
    sleep(2);
    for (uintptr_t group = 1; group <= strtoul(argv[3], NULL, 10); group++) {
        uint64_t leader;
        must(synod_wait_leader(node, group, 0, &leader));
        if (leader != strtoul(argv[2], NULL, 10)) continue;
        for (int left = atoi(argv[4]); left > 0; left--) submit_next((void *)group, NULL, NULL);
    }
    sleep(2);
    commits = 0;
    sleep(5);
    printf("%lu\n", commits / 5);
    sleep(1);
    must(synod_handle_free(node));
}
