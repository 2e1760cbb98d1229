// A replicated key-value service on RocksDB. Clients send lines: `put KEY VALUE`, `get KEY`, `delete KEY`.
#include <fcntl.h>
#include <netdb.h>
#include <rocksdb/db.h>
#include <rocksdb/utilities/checkpoint.h>
#include <signal.h>
#include <unistd.h>

#include <filesystem>
#include <iostream>
#include <list>
#include <map>
#include <synod.hpp>

namespace fs = std::filesystem;
using namespace std::literals;

constexpr uint64_t kGroup = 1;
constexpr size_t kLineBytesMax = 1 << 20;
// Users' keys have no spaces.
constexpr auto kIndexKey = "applied index";

void must(const rocksdb::Status &status) {
    if (!status.ok()) throw std::runtime_error(status.ToString());
}

int must(int result, const std::string &action) {
    return result >= 0 ? result : throw std::system_error(errno, std::generic_category(), action);
}

// Removes and returns the text before the first separator.
std::string take(std::string_view &text, char separator = ' ') {
    std::string word(text.substr(0, text.find(separator)));
    text.remove_prefix(std::min(text.size(), word.size() + 1));
    return word;
}

class Store : public synod::StateMachine {
public:
    explicit Store(fs::path path) : StateMachine(OnDisk | Checkpoints), path_(std::move(path)) { open(); }

    uint64_t durable_index() const noexcept override { return index_; }

    // One synced write holds all ready entries and their index, so a crash cannot separate the two.
    void apply(const synod::Batch &batch) override {
        rocksdb::WriteBatch write;
        for (size_t i = 0; i < batch.size(); i++) {
            auto rest = batch[i];
            auto command = take(rest), key = take(rest);
            if (command == "put") must(write.Put(key, rest));
            if (command == "delete") must(write.Delete(key));
        }
        must(write.Put(kIndexKey, std::to_string(batch.last_index())));
        rocksdb::WriteOptions options;
        options.sync = true;
        must(db_->Write(options, &write));
        index_ = batch.last_index();
    }

    Response query(std::string_view key) const override {
        std::string value;
        auto status = db_->Get({}, key, &value);
        if (status.IsNotFound()) return std::nullopt;
        must(status);
        return value;
    }

    // RocksDB hard-links its table files, and so does Synod.
    void checkpoint(const std::string &directory) override {
        rocksdb::Checkpoint *checkpoint;
        must(rocksdb::Checkpoint::Create(db_.get(), &checkpoint));
        must(std::unique_ptr<rocksdb::Checkpoint>(checkpoint)->CreateCheckpoint(directory));
    }

    // After the atomic exchange, `directory` has the old database, which Synod deletes.
    void restore(uint64_t, const std::string &directory) override {
        db_.reset();
        must(renameat2(AT_FDCWD, directory.c_str(), AT_FDCWD, path_.c_str(), RENAME_EXCHANGE), "switch databases");
        open();
    }

    // The rename makes the deletion atomic. A failure ends the process, since a later group must not find the data.
    void dropped() noexcept override {
        db_.reset();
        auto trash = path_.string() + ".dropped";
        fs::remove_all(trash);
        fs::rename(path_, trash);
        sync_parent();
        fs::remove_all(trash);
    }

private:
    void open() {
        rocksdb::Options options;
        options.create_if_missing = true;
        rocksdb::DB *db;
        must(rocksdb::DB::Open(options, path_, &db));
        db_.reset(db);
        sync_parent();
        index_ = std::stoull(Store::query(kIndexKey).value_or("0"));
    }

    void sync_parent() const {
        std::unique_ptr<rocksdb::Directory> parent;
        must(rocksdb::Env::Default()->NewDirectory(path_.parent_path(), &parent));
        must(parent->Fsync());
    }

    fs::path path_;
    std::unique_ptr<rocksdb::DB> db_;
    uint64_t index_ = 0;
};

// Any node serves any command, and reads are linearizable.
std::string execute(const synod::Handle &node, std::string_view line) try {
    auto rest = line;
    auto command = take(rest), key = take(rest);
    if (key.empty() || (command != "get" && command != "put" && command != "delete"))
        return "error: use `put KEY VALUE`, `get KEY` or `delete KEY`";
    if (command == "get") {
        auto value = node.query(kGroup, key, 10s).get().response;
        return value ? "value " + *value : "none";
    }
    node.submit(kGroup, line, 10s).get();
    return "ok";
} catch (const synod::Error &error) {
    return (error.may_have_taken_effect ? "error, outcome unknown: "s : "error: "s) + error.what();
}

class Connection {
public:
    Connection(const synod::Handle &node, int socket)
        : socket_(socket), done_(std::async(std::launch::async, [this, &node] {
              serve(node);
              shutdown(socket_, SHUT_RDWR);
          })) {}

    ~Connection() {
        shutdown(socket_, SHUT_RDWR);
        done_.wait();
        close(socket_);
    }

    bool has_ended() const { return done_.wait_for(0s) == std::future_status::ready; }

private:
    void serve(const synod::Handle &node) const {
        std::string input;
        char buffer[65536];
        for (ssize_t size; input.size() <= kLineBytesMax && (size = read(socket_, buffer, sizeof buffer)) > 0;) {
            std::string_view rest = input.append(buffer, size);
            while (rest.find('\n') != rest.npos) {
                auto line = take(rest, '\n');
                if (!line.empty() && line.back() == '\r') line.pop_back();
                if (!respond(execute(node, line))) return;
            }
            input.erase(0, input.size() - rest.size());
        }
        if (!input.empty()) respond("error: a line must end within 1 MiB");
    }

    bool respond(std::string line) const {
        line += '\n';
        return send(socket_, line.data(), line.size(), MSG_NOSIGNAL) == ssize_t(line.size());
    }

    int socket_;
    std::future<void> done_;
};

int listen_at(const std::string &address) {
    std::string_view port = address;
    auto host = take(port, ':');
    addrinfo *found;
    if (getaddrinfo(host.c_str(), port.data(), nullptr, &found)) throw std::runtime_error("cannot resolve " + address);
    std::unique_ptr<addrinfo, void (*)(addrinfo *)> owned(found, freeaddrinfo);
    int listener = must(socket(found->ai_family, SOCK_STREAM, 0), "socket"), on = 1;
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    must(bind(listener, found->ai_addr, found->ai_addrlen), "bind " + address);
    must(listen(listener, SOMAXCONN), "listen");
    return listener;
}

int main(int argc, char **argv) try {
    if (argc < 2 || !isdigit(*argv[1])) throw std::runtime_error("usage: kv 1|2|3 [init] [serve=HOST:PORT] [KEY=VALUE]...");
    std::map<std::string, std::string> settings{{"cluster", "6b1d3f0a92c84e57a0d45c7e18f2b963"},
                                                {"members", "1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003"},
                                                {"node", argv[1]},
                                                {"dir", "data/"s + argv[1]},
                                                {"serve", "127.0.0.1:800"s + argv[1]}};
    for (std::string_view value : std::vector(argv + 2, argv + argc)) {
        auto key = take(value, '=');
        settings[key] = value;
    }
    auto address = settings.extract("serve").mapped();
    bool creates_cluster = settings.erase("init");
    synod::Config config;
    for (auto &[key, value] : settings) config.set(key, value);
    if (creates_cluster) {
        synod::Handle::init_node(config, SYNOD_ORIGIN_NEW);
        return 0;
    }
    // In production, do not create the directory: a missing one may be an unmounted volume.
    fs::path dir = settings["dir"];
    fs::create_directories(dir);
    synod::Handle::init_node(config, SYNOD_ORIGIN_AUTO);

    synod::Options options;
    options.open_machine = [&](uint64_t id) { return id == kGroup ? std::make_unique<Store>(dir / "rocksdb") : nullptr; };
    options.apply_threads = 1;
    options.on_event = [](const synod_event &event) { std::cerr << event.text + "\n"s; };
    auto node = synod::Handle::start_node(config, options);

    static int listener = listen_at(address);
    for (int number : {SIGINT, SIGTERM}) signal(number, [](int) { shutdown(listener, SHUT_RDWR); });
    std::cerr << "serving at " + address + "\n";
    std::list<Connection> connections;
    for (int socket; (socket = accept(listener, nullptr, nullptr)) >= 0 || errno != EINVAL;) {
        connections.remove_if(std::mem_fn(&Connection::has_ended));
        if (socket >= 0) connections.emplace_back(node, socket);
    }
    node.stop();
} catch (const std::exception &error) {
    std::cerr << error.what() << '\n';
    return 1;
}
