// The library leaves the process to its program. The arguments are a loopback address to listen on, and a scenario;
// without them, the scenarios are listed.
#include <execinfo.h>
#include <fcntl.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

#include <atomic>
#include <cassert>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <map>
#include <synod.hpp>

namespace fs = std::filesystem;
using namespace std::literals;
using synod::check, synod::Handle;

#define UNTIL(condition) while (!(condition)) usleep(1000)

static const char *host;

static synod::Config config(int node = 1, int nodes = 1) {
    std::string id = std::to_string(node), members;
    for (char member = '1'; member < '1' + nodes; member++) members += member + "="s + host + ":700" + member + " ";
    synod::Config config;
    config.set("cluster", std::string(32, 'a')).set("members", members).set("node", id).set("dir", id).set("segment_mib", "4");
    return config;
}

static Handle start(synod::Options options = {}, int node = 1, int nodes = 1) {
    if (!fs::exists(std::to_string(node))) Handle::init_node(config(node, nodes), SYNOD_ORIGIN_NEW);
    return Handle::start_node(config(node, nodes), options);
}

static bool fails(synod_code code, const char *words, synod_error *error) {
    bool matches = error && error->code == code && strstr(error->message, words);
    synod_error_free(error);
    return matches;
}

// A state machine that runs `body` in each callback.
static synod::Options running(void (*body)(), size_t apply_threads = 0) {
    struct Machine : synod::StateMachine {
        explicit Machine(void (*body)()) : StateMachine(Checkpoints), body(body) {}
        void apply(const synod::Batch &) override { body(); }
        void restore(uint64_t, const std::string &) override { body(); }
        void checkpoint(const std::string &directory) override {
            body();
            fs::create_directory(directory);
            std::ofstream(directory + "/state") << "state";
        }
        void (*body)();
    };
    synod::Options options;
    options.open_machine = [=](uint64_t) { return std::make_unique<Machine>(body); };
    options.apply_threads = apply_threads;
    return options;
}

// Blocking calls that need each thread which the library starts once per process.
static void use(const Handle &handle) {
    check(synod_submit(handle.raw(), 1, "x", 1, 0, synod_wait(nullptr)));
    auto writer = handle.shared_writer(1);
    writer.append("x");
    assert(writer.settle() == 1);
    synod_subscription *tail;
    check(synod_subscribe(handle.raw(), 1, 1000, &tail));
    check(synod_subscription_next(tail, 10, synod_wait(nullptr)));
    synod_subscription_free(tail);
}

template <class Body>
static pid_t spawn(Body body) {
    pid_t child = fork();
    if (!child) alarm(120), body(), exit(0);
    return child;
}

static int status_of(pid_t child) {
    int status;
    assert(waitpid(child, &status, 0) == child);
    return status;
}

static void stacks() {
    static auto deep = [] {
        [[maybe_unused]] volatile char frame[6 << 20];
        for (size_t i = sizeof frame; i; i -= 1024) frame[i - 1] = 1;
        // Crash handlers and the library's own panics need its unwind tables.
        void *callers[100];
        assert(backtrace(callers, 100) > 8);
    };
    for (size_t apply_threads : {0, 1}) {
        auto node = start(running(deep, apply_threads));
        check(synod_submit(node.raw(), 1, "x", 1, 0, synod_then([](auto...) { deep(); }, nullptr)));
        node.submit(1, "x").get();
        check(synod_take_checkpoint(node.raw(), 1, synod_wait(nullptr)));
    }
}

static void signals() {
    auto node = start(running([] {}, 1)), client = Handle::open_client(config());
    use(node), use(client);
    // A thread that took one of these would end the process.
    for (int number : {SIGTERM, SIGINT, SIGHUP, SIGUSR1, SIGPIPE, SIGRTMIN}) {
        sigset_t set, before;
        sigemptyset(&set), sigaddset(&set, number), pthread_sigmask(SIG_BLOCK, &set, &before);
        assert(!sigismember(&before, number));
        kill(getpid(), number);
        use(node);
        assert(sigwaitinfo(&set, nullptr) == number);
    }
    node.stop();
    signal(SIGSEGV, [](int) { _exit(0); });
    start(running([] { raise(SIGSEGV); })).submit(1, "x").get();
    assert(!"the program's crash handler runs");
}

static void forks() {
    static auto node = start(), client = Handle::open_client(config());
    static auto writer = client.shared_writer(1);
    static auto tail = node.subscribe(1, 1);
    use(node), use(client);
    assert(!status_of(spawn([] {
        synod_result *result;
        assert(fails(SYNOD_ERROR_STOPPED, "fork", synod_submit(node.raw(), 1, "", 0, 0, synod_wait(nullptr))));
        assert(fails(SYNOD_ERROR_STOPPED, "fork", synod_writer_append(writer.raw(), 0, "", 0, synod_wait(nullptr))));
        assert(fails(SYNOD_ERROR_STOPPED, "fork", synod_status(node.raw(), &result)));
        use(Handle::open_client(config()));
    })));
    writer.append("x").get();
    use(Handle::open_client(config()));

    // A child has copies of the listener and the lock file. A restart needs both, here in another child.
    pid_t idle = spawn(pause);
    node.stop(), client.stop();
    int status = status_of(spawn([] { use(start()); }));
    kill(idle, SIGKILL), status_of(idle);
    assert(!status);
}

static void destructors() {
    static auto node = start(), client = Handle::open_client(config());
    struct User {
        ~User() { use(node), use(client), use(Handle::open_client(config())), node.status(); }
    };
    static User at_exit;
    use(client);
    std::thread([] {
        thread_local User before_any_call;
        client.submit(1, "x").get();
        thread_local User before_a_blocking_call;
        use(client);
        pthread_key_t key;
        pthread_key_create(&key, [](void *) { User(); });
        pthread_setspecific(key, &node);
    }).join();
}

// As Python does with each thread that calls it during its shutdown.
static void thread_exits() {
    static std::atomic<int> exits;
    static synod_machine machine{};
    machine.struct_size = sizeof machine;
    machine.apply = [](auto...) -> synod_error * { exits++, pthread_exit(nullptr); };
    synod_options options{};
    options.struct_size = sizeof options;
    options.open_machine = [](void *, uint64_t, const synod_machine **out) -> synod_error * { return *out = &machine, nullptr; };
    synod_handle *node;
    Handle::init_node(config(), SYNOD_ORIGIN_NEW);
    check(synod_node_start(config().raw(), &options, &node));
    check(synod_log_bounds(node, 1, 0, synod_then([](auto...) { exits++, pthread_exit(nullptr); }, nullptr)));
    UNTIL(exits == 1);
    check(synod_submit(node, 1, "x", 1, 0, synod_then(nullptr, nullptr)));
    UNTIL(exits == 2);
    assert(fails(SYNOD_ERROR_OTHER, "ended its thread", synod_handle_free(node)));
}

static void descriptors() {
    auto count = [](const char *directory) { return std::distance(fs::directory_iterator(directory), {}); };
    auto left_open_by_exec = [] {
        int open = 0;
        for (int fd = 3; fd < 1024; fd++) open += fcntl(fd, F_GETFD) == 0;
        return open;
    };
    auto cycle = [&, inherited = left_open_by_exec()] {
        auto node = start(), client = Handle::open_client(config());
        use(node), use(client);
        assert(left_open_by_exec() == inherited);
    };
    cycle();
    auto files = count("/proc/self/fd"), threads = count("/proc/self/task");
    for (int i = 0; i < 10; i++) cycle();
    UNTIL(count("/proc/self/fd") <= files && count("/proc/self/task") <= threads);
}

static void stalled_stderr() {
    static std::atomic<bool> is_failing;
    auto node = start(running([] { is_failing ? throw std::runtime_error("~") : void(); }));
    node.submit(1, "x").get();
    int ends[2];
    assert(!pipe(ends));
    fcntl(ends[1], F_SETFL, O_NONBLOCK);
    while (write(ends[1], "x", 1) == 1) {}
    fcntl(ends[1], F_SETFL, 0), dup2(ends[1], 2);
    is_failing = true;
    assert(fails(SYNOD_ERROR_OTHER, "~", synod_take_checkpoint(node.raw(), 1, synod_wait(nullptr))));
    is_failing = false;
    use(node);
    node.stop();
    for (char logged = 0; logged != '~';) assert(read(ends[0], &logged, 1) == 1);
}

static void daemons() {
    close(0), close(1), close(2);
    auto node = start(running([] {}));
    fs::create_directory("elsewhere"), fs::current_path("elsewhere");
    for (auto fd : {"0", "1", "2"}) assert(fs::read_symlink("/proc/self/fd/"s + fd) == "/dev/null");
    for (int i = 0; i < 20; i++) node.submit(1, std::string(1 << 19, 'x')).get();
    check(synod_take_checkpoint(node.raw(), 1, synod_wait(nullptr)));
    assert(fs::is_empty("."));
}

static void first_start() {
    fs::create_directory("1"), fs::create_directory("2");
    assert(fails(SYNOD_ERROR_UNAVAILABLE, "node 2", synod_node_init_auto(config(1, 2).raw(), 300)) && fs::is_empty("1"));
    auto run = [](int node) { return Handle::init_node_auto(config(node, 2), 1h), start({}, node, 2); };
    auto second = std::async(std::launch::async, run, 2);
    Handle::init_node(config(1, 2), SYNOD_ORIGIN_NEW);
    use(run(1));
    Handle::init_node_auto(config(1, 2), 1ms);
}

static void status() {
    static std::atomic<bool> is_blocked;
    std::vector<Handle> nodes;
    for (int node : {1, 2, 3}) nodes.push_back(start(running([] { UNTIL(!is_blocked); }, 1), node, 3));
    // A busy host may hold up a shard, or cause an election.
    auto wait_for = [&](synod_group_state state, auto condition) {
        for (size_t i = 0;; i++, usleep(1000)) try {
            auto group = nodes[i % nodes.size()].status().at(0);
            if (group.state == state && condition(group)) return group;
        } catch (const synod::Error &error) {
            assert(error.code == SYNOD_ERROR_UNAVAILABLE);
        }
    };
    nodes[0].submit(1, "x").get();
    wait_for(SYNOD_GROUP_LEADER, [](auto &of) { return of.applied_index == 1 && !of.followers.at(0).lag && !of.followers.at(1).lag; });
    auto follower = wait_for(SYNOD_GROUP_FOLLOWER, [](auto &of) { return of.commit_index == 1; });
    assert(follower.group == 1 && follower.leader && follower.first_index == 1 && follower.followers.empty());

    nodes.pop_back();
    for (int i = 0; i < 10; i++) nodes[0].submit(1, "x").get();
    auto client = Handle::open_client(config(1, 3));
    for (uint64_t leader : {1, 2}) {
        synod_error_free(synod_transfer_leadership(client.raw(), 1, leader, 0));
        auto group = wait_for(SYNOD_GROUP_LEADER, [](auto &of) {
            return of.commit_index == 11 && of.followers[0].is_reachable && !of.followers[0].lag && !of.followers[1].is_reachable;
        });
        assert(group.followers[1].node == 3 && group.followers[1].lag >= 10 && group.followers[1].lag <= 11);
    }
    for (auto &node : nodes) node.read_index(1).get();
    is_blocked = true;
    nodes[0].submit(1, "x");
    assert(wait_for(SYNOD_GROUP_LEADER, [](auto &of) { return of.commit_index == 12; }).applied_index == 11);
    is_blocked = false;
    synod_result *result;
    assert(fails(SYNOD_ERROR_INVALID, "node", synod_status(client.raw(), &result)));
    assert(fails(SYNOD_ERROR_INVALID, "NULL", synod_status(nullptr, &result)));
}

static void backlog() {
    auto client = Handle::open_client(synod::Config().set("cluster", std::string(32, 'a')).set("members", "1="s + host + ":7001"));
    std::string entry(1 << 20, 'x');
    auto submit = [&] { return synod_submit(client.raw(), 1, entry.data(), entry.size(), 200000, synod_then(nullptr, nullptr)); };
    for (int count = 0; count < 127; count++) check(submit());
    assert(fails(SYNOD_ERROR_OVERLOADED, "128 MiB", submit()));

    // A node's submissions count too, also those that only wait for the callback thread.
    auto node = start({});
    static std::atomic<bool> is_held{true};
    auto hold = [](auto...) { while (is_held) usleep(1000); };
    check(synod_submit(node.raw(), 1, "x", 1, 0, synod_then(hold, nullptr)));
    synod_error *error = nullptr;
    for (int count = 0; count < 5000000 && !error; count++) error = synod_submit(node.raw(), 77, "x", 1, 0, synod_then(nullptr, nullptr));
    is_held = false;
    assert(fails(SYNOD_ERROR_OVERLOADED, "128 MiB", error));
}

static void refusals() {
    struct Machine : synod::StateMachine {
        Machine() : StateMachine(BeforePropose) {}
        void apply(const synod::Batch &) override {}
        Response before_propose(std::string_view) const override { throw std::runtime_error("no price"); }
    };
    synod::Options options;
    options.open_machine = [](uint64_t) { return std::make_unique<Machine>(); };
    auto node = start(options);
    auto client = Handle::open_client(synod::Config().set("cluster", std::string(32, 'a')).set("members", "1="s + host + ":7001"));
    check(synod_create_group(client.raw(), 9, 0));
    for (auto handle : {node.raw(), client.raw()}) {
        auto refused = [](synod_code code, const char *words, synod_error *error) {
            return error && !error->may_have_taken_effect && fails(code, words, error);
        };
        assert(refused(SYNOD_ERROR_REFUSED, "no price", synod_submit(handle, 1, "x", 1, 0, synod_wait(nullptr))));
        assert(refused(SYNOD_ERROR_CONFLICT, "version", synod_change_members(handle, 1, 99, SYNOD_REMOVE_VOTER, 1, 0)));
        assert(refused(SYNOD_ERROR_INVALID, "reserved", synod_create_group(handle, 1, 0)));
        assert(refused(SYNOD_ERROR_EXISTS, "exists", synod_create_group(handle, 9, 0)));
        assert(refused(SYNOD_ERROR_NOT_FOUND, "no group", synod_drop_group(handle, 77, 0)));
    }
}

int main(int argc, char **argv) {
    const std::map<std::string, void (*)()> scenarios = {
        {"stacks", stacks},           {"signals", signals},           {"forks", forks},
        {"destructors", destructors}, {"thread_exits", thread_exits}, {"descriptors", descriptors},
        {"daemons", daemons},         {"first_start", first_start},   {"stalled_stderr", stalled_stderr},
        {"status", status},           {"backlog", backlog},           {"refusals", refusals},
    };
    if (argc < 3) {
        for (auto &scenario : scenarios) std::puts(scenario.first.c_str());
        return 0;
    }
    host = argv[1];
    alarm(300);
    scenarios.at(argv[2])();
}
