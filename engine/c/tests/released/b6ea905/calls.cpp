// Uses most of synod.hpp, on a one-node cluster. Run it in an empty directory: calls [ADDRESS]
#include <atomic>
#include <filesystem>
#include <fstream>
#include <synod.hpp>

using namespace std::literals;
#define MUST(that) ((that) ? void() : throw std::logic_error("line " + std::to_string(__LINE__) + ": not " #that))

struct Text : synod::StateMachine {
    explicit Text(unsigned more) : StateMachine(Checkpoints | BeforePropose | more) {}
    void apply(const synod::Batch &batch) override {
        MUST(batch.first_index() == index + 1);
        for (size_t i = 0; i < batch.size(); i++) batch.respond(i, text += batch[i]);
        index = batch.last_index();
    }
    Response query(std::string_view request) const override { return request.empty() ? Response(text) : std::nullopt; }
    Response before_propose(std::string_view entry) const override {
        MUST(entry != "bad");
        return entry == "?" ? Response("b") : std::nullopt;
    }
    void checkpoint(const std::string &directory) override {
        std::filesystem::create_directory(directory);
        std::ofstream(directory + "/text") << text;
    }
    void restore(uint64_t at, const std::string &directory) override { std::ifstream(directory + "/text") >> text, index = at; }

    std::string text;
    uint64_t index = 0;
};

static std::atomic<int> drops, leaders;

struct Stored : Text {
    Stored() : Text(OnDisk) {}
    uint64_t durable_index() const noexcept override { return 0; }
    void dropped() noexcept override { drops++; }
};

template <class Call>
uint32_t refusal(Call call) try {
    return call().get(), 0;
} catch (const synod::Error &error) {
    return error.may_have_taken_effect ? 0 : error.code;
}

int main(int argc, char **argv) try {
    std::ofstream("node.toml") << "cluster = '0123456789abcdef0123456789abcdef'\nnode = 1\ndir = 'data'\n[[members]]\nnode = 1\n"
                               << "address = '" << (argc > 1 ? argv[1] : "127.0.0.1:23991") << "'\n";
    synod::Config config("node.toml");
    config.set("groups", "2").set("segment_mib", "4");
    synod::Options options;
    options.open_machine = [](uint64_t group) -> std::unique_ptr<synod::StateMachine> {
        if (group == 1) return std::make_unique<Text>(0);
        return group == 2 ? nullptr : std::make_unique<Stored>();
    };
    options.apply_threads = 1;
    options.staging_dir = ".";
    options.on_event = [](const synod_event &event) { leaders += event.kind == SYNOD_EVENT_LEADER_CHANGED; };
    options.on_fatal = [](const char *reason) { std::fputs(reason, stderr), std::_Exit(1); };
    synod::Handle::init_node(config, SYNOD_ORIGIN_NEW);
    auto node = synod::Handle::start_node(config, options), client = synod::Handle::open_client(config);

    synod::Future first = node.submit(1, "a", 20s);
    MUST(first.get().index == 1 && first.is_ready());
    client.submit(1, "?").then([](const synod::Future &done) { MUST(done.get().response == "ab"); }).get();
    MUST(refusal([&] { return node.submit(1, "bad"); }) == SYNOD_ERROR_REFUSED);
    MUST(synod::Future::of(synod_take_checkpoint, node.raw(), 1u).get().index == 2);
    for (auto *handle : {&node, &client}) MUST(handle->submit_once(1, {{7}, 1}, "c").get().response == "abc");
    MUST(client.read_index(1, 20s, SYNOD_QUORUM).get().index == 3);
    MUST(!node.query(1, "nothing", {}, SYNOD_STALE).get().response);

    synod::Writer shared = node.shared_writer(2);
    MUST(shared.append("one").get().index == 1);
    synod::Writer writer = client.exclusive_writer(2, 1min);
    synod::Result opened = writer.opened_at();
    MUST(opened.first_index == 1 && opened.next_index == 2 && opened.writer_epoch == 1 && !opened.is_sealed);
    MUST(refusal([&] { return shared.append("late"); }) == SYNOD_ERROR_FENCED);
    writer.append("two", 2);
    MUST(writer.settle() == 1 && writer.raw());
    writer.truncate(2).get();
    synod::Subscription tail = client.subscribe(2, 2);
    MUST(tail.next().get().entries == std::vector{"two"s});
    MUST(tail.next(20ms).get().entries.empty());

    synod::check(synod_create_group(client.raw(), 100, 0));
    MUST(client.submit(100, "z").get().response == "z");
    synod::check(synod_drop_group(client.raw(), 100, 0));
    node.stop();
    MUST(refusal([&] { return node.submit(1, "x"); }) == SYNOD_ERROR_STOPPED);
    node = synod::Handle::start_node(config, options);
    MUST(node.query(1, "").get().response == "abc" && drops && leaders);
    std::printf("ok: the released C++ interface works with libsynod %s\n", synod_version());
} catch (const std::exception &error) {
    std::puts(error.what());
    return 1;
}
