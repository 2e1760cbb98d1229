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

// load keeps a group's window full, and returns the latencies of the entries that complete between begin and end.
func load(host *dragonboat.NodeHost, group uint64, begin, end time.Duration) (latencies []time.Duration) {
	session, entry := host.GetNoOPSession(group+1), make([]byte, payload)
	must(rand.Read(entry))
	requests, sent := make([]*dragonboat.RequestState, window), make([]time.Duration, window)
	for sequence := uint64(0); ; sequence++ {
		at := sequence % window
		if requests[at] != nil {
			if result := <-requests[at].ResultC(); !result.Completed() {
				log.Fatalf("a proposal to group %d has failed: %+v", group, result)
			}
			requests[at].Release()
		}
		now := time.Since(epoch)
		stamp := uint64(now)
		if now >= end {
			stamp = last
		} else if now >= begin && requests[at] != nil {
			latencies = append(latencies, now-sent[at])
		}
		binary.LittleEndian.PutUint64(entry, sequence<<16|group)
		binary.LittleEndian.PutUint64(entry[8:], stamp)
		requests[at], sent[at] = must(host.Propose(session, entry, time.Minute)), now
		if stamp == last {
			return latencies
		}
	}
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
	begin, results := time.Since(epoch)+warmup, make(chan []time.Duration)
	for group := range groups {
		go func() { results <- load(host, group, begin, begin+length) }()
	}
	time.Sleep(warmup)
	fmt.Println(`"Measuring"`)
	var all []time.Duration
	for range groups {
		all = append(all, <-results...)
	}
	if len(all) == 0 {
		log.Fatal("no entry was committed during the measurement")
	}
	slices.Sort(all)
	fmt.Printf(`{"Measured":{"commits":%d,"seconds":%f,"p50_us":%d,"p99_us":%d}}`+"\n",
		len(all), length.Seconds(), all[len(all)/2].Microseconds(), all[len(all)*99/100].Microseconds())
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
