// Uses background checkpoints and the status of a one-node cluster. Run it in an empty directory: snapshots [ADDRESS]
#include <filesystem>
#include <fstream>
#include <synod.hpp>

using namespace std::literals;
#define MUST(that) ((that) ? void() : throw std::logic_error("line " + std::to_string(__LINE__) + ": not " #that))

struct Text : synod::StateMachine {
    Text() : StateMachine(Checkpoints) {}
    void apply(const synod::Batch &batch) override {
        for (size_t i = 0; i < batch.size(); i++) text += batch[i];
    }
    Response query(std::string_view) const override { return text; }
    WriteCheckpoint background_checkpoint() override {
        return [frozen = text](const std::string &directory) {
            std::filesystem::create_directory(directory);
            std::ofstream(directory + "/text") << frozen;
        };
    }
    void restore(uint64_t, const std::string &directory) override {
        std::ifstream(directory + "/text") >> text;
        text += '|';
    }

    std::string text;
};

int main(int argc, char **argv) try {
    synod::Config config;
    config.set("cluster", "0123456789abcdef0123456789abcdef").set("node", "1").set("dir", "data");
    config.set("members", "1="s + (argc > 1 ? argv[1] : "127.0.0.1:23993")).set("groups", "1").set("segment_mib", "4");
    synod::Options options;
    options.open_machine = [](uint64_t) { return std::make_unique<Text>(); };
    std::filesystem::create_directory("data");
    synod::Handle::init_node(config, SYNOD_ORIGIN_NEW); // The changelog's step for a sole member.
    synod::Handle::init_node_auto(config, 1min);
    auto node = synod::Handle::start_node(config, options);

    MUST(node.submit(1, "a").get().index == 1);
    MUST(synod::Future::of(synod_take_checkpoint, node.raw(), 1u).get().index == 1);
    MUST(node.submit(1, "b").get().index == 2);
    std::vector<synod::GroupStatus> groups = node.status();
    MUST(groups.size() == 1 && groups[0].group == 1 && groups[0].state == SYNOD_GROUP_LEADER && groups[0].leader == 1);
    MUST(groups[0].first_index == 1 && groups[0].commit_index == 2 && groups[0].applied_index == 2 && groups[0].followers.empty());

    node.stop();
    node = synod::Handle::start_node(config, options);
    MUST(node.query(1, "").get().response == "a|b");
    std::printf("ok: the released C++ interface works with libsynod %s\n", synod_version());
} catch (const std::exception &error) {
    std::puts(error.what());
    return 1;
}
