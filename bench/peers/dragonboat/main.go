// A dragonboat replica for peer-dragonboat, with the load and the events of the Rust harnesses.
package main

import (
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"math"
	"net"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/lni/dragonboat/v3"
	"github.com/lni/dragonboat/v3/config"
	"github.com/lni/dragonboat/v3/logger"
	sm "github.com/lni/dragonboat/v3/statemachine"
)

const (
	leader = 1
	// The time in a group's last entry.
	last = math.MaxUint64
)

var (
	workers, id, groups, payload, window, warmupMs, measureMs uint64

	epoch = time.Now()
	// Sums over the groups that have applied their last entry.
	finished, entries, digest atomic.Uint64
)

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// machine verifies that a group's entries arrive once and in order.
type machine struct{ group, next, digest uint64 }

func (m *machine) Update(batch []sm.Entry) ([]sm.Entry, error) {
	for _, entry := range batch {
		if uint64(len(entry.Cmd)) != payload || binary.LittleEndian.Uint64(entry.Cmd) != m.next<<16|m.group {
			return nil, fmt.Errorf("group %d committed another entry than number %d", m.group, m.next)
		}
		if sent := binary.LittleEndian.Uint64(entry.Cmd[8:]); sent != last {
			m.next, m.digest = m.next+1, m.digest+sent
			continue
		}
		entries.Add(m.next)
		digest.Add(m.digest)
		if finished.Add(1) == groups {
			fmt.Printf(`{"Finished":{"entries":%d,"digest":%d}}`+"\n", entries.Load(), digest.Load())
		}
	}
	return batch, nil
}

func (*machine) Lookup(any) (any, error)       { return nil, errors.ErrUnsupported }
func (*machine) PrepareSnapshot() (any, error) { return nil, errors.ErrUnsupported }
func (*machine) Close() error                  { return nil }

func (*machine) SaveSnapshot(any, io.Writer, sm.ISnapshotFileCollection, <-chan struct{}) error {
	return errors.ErrUnsupported
}

func (*machine) RecoverFromSnapshot(io.Reader, []sm.SnapshotFile, <-chan struct{}) error {
	return errors.ErrUnsupported
}

func start() *dragonboat.NodeHost {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	fmt.Printf(`{"Listening":{"port":%d}}`+"\n", listener.Addr().(*net.TCPAddr).Port)
	var ports []int
	check(json.NewDecoder(os.Stdin).Decode(&ports))
	check(listener.Close())
	members := map[uint64]string{}
	for index, port := range ports {
		members[uint64(index+1)] = fmt.Sprint("127.0.0.1:", port)
	}
	expert := config.GetDefaultExpertConfig()
	expert.LogDB.Shards = workers
	expert.Engine.ExecShards, expert.Engine.CommitShards, expert.Engine.ApplyShards = workers, workers, workers
	host := must(dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir: "data", RTTMillisecond: 200, RaftAddress: members[id], Expert: expert,
	}))
	for group := range groups {
		// Only the designated leader campaigns during a run.
		raft := config.Config{NodeID: id, ClusterID: group + 1, HeartbeatRTT: 2, ElectionRTT: 100_000}
		if id == leader {
			raft.ElectionRTT = 5
		}
		create := func(uint64, uint64) sm.IConcurrentStateMachine { return &machine{group: group} }
		check(host.StartConcurrentCluster(members, false, create, raft))
	}
	return host
}

// result has a group's commits between begin and end, and the latencies of all entries that were in flight in that time.
type result struct {
	commits   int
	latencies []time.Duration
}

// load keeps a group's window full until end, and then waits for the entries in flight.
func load(host *dragonboat.NodeHost, group uint64, begin, end time.Duration) (measured result) {
	session, entry := host.GetNoOPSession(group+1), make([]byte, payload)
	must(rand.Read(entry))
	requests, sent := make([]*dragonboat.RequestState, window), make([]time.Duration, window)
	// await waits for the request at a position of the window, if there is one, and returns the time.
	await := func(at uint64) time.Duration {
		if requests[at] == nil {
			return time.Since(epoch)
		}
		if result := <-requests[at].ResultC(); !result.Completed() {
			log.Fatalf("a proposal to group %d has failed: %+v", group, result)
		}
		requests[at].Release()
		requests[at] = nil
		now := time.Since(epoch)
		if now >= begin {
			measured.latencies = append(measured.latencies, now-sent[at])
			if now < end {
				measured.commits++
			}
		}
		return now
	}
	propose := func(sequence, stamp uint64) *dragonboat.RequestState {
		binary.LittleEndian.PutUint64(entry, sequence<<16|group)
		binary.LittleEndian.PutUint64(entry[8:], stamp)
		return must(host.Propose(session, entry, time.Minute))
	}
	sequence := uint64(0)
	for now := await(0); now < end; now = await(sequence % window) {
		requests[sequence%window], sent[sequence%window] = propose(sequence, uint64(now)), now
		sequence++
	}
	for offset := range window {
		await((sequence + offset) % window)
	}
	propose(sequence, last)
	return measured
}

func measure(host *dragonboat.NodeHost) {
	for group := uint64(1); group <= groups; {
		if node, isKnown, _ := host.GetLeaderID(group); isKnown && node == leader {
			group++
		} else {
			time.Sleep(time.Millisecond)
		}
	}
	warmup, length := time.Duration(warmupMs)*time.Millisecond, time.Duration(measureMs)*time.Millisecond
	begin, results := time.Since(epoch)+warmup, make(chan result)
	for group := range groups {
		go func() { results <- load(host, group, begin, begin+length) }()
	}
	time.Sleep(warmup)
	fmt.Println(`"Measuring"`)
	time.Sleep(begin + length - time.Since(epoch))
	fmt.Println(`"Ended"`)
	var commits int
	var all []time.Duration
	for range groups {
		measured := <-results
		commits += measured.commits
		all = append(all, measured.latencies...)
	}
	if commits == 0 {
		log.Fatal("no entry was committed during the measurement")
	}
	slices.Sort(all)
	fmt.Printf(`{"Measured":{"commits":%d,"seconds":%f,"p50_us":%d,"p99_us":%d}}`+"\n",
		commits, length.Seconds(), all[len(all)/2].Microseconds(), all[len(all)*99/100].Microseconds())
}

func main() {
	for index, number := range []*uint64{&workers, &id, &groups, &payload, &window, &warmupMs, &measureMs} {
		*number = must(strconv.ParseUint(os.Args[index+1], 10, 64))
	}
	for _, name := range []string{"config", "dragonboat", "logdb", "pebblekv", "raft", "rsm", "server", "transport"} {
		logger.GetLogger(name).SetLevel(logger.CRITICAL)
	}
	debug.SetGCPercent(400)
	host := start()
	if id == leader {
		go measure(host)
	}
	// The input ends with the parent process.
	must(io.Copy(io.Discard, os.Stdin))
}
