import io.aeron.Aeron;
import io.aeron.ExclusivePublication;
import io.aeron.Image;
import io.aeron.archive.Archive;
import io.aeron.archive.ArchiveThreadingMode;
import io.aeron.cluster.ClusteredMediaDriver;
import io.aeron.cluster.ConsensusModule;
import io.aeron.cluster.client.AeronCluster;
import io.aeron.cluster.codecs.CloseReason;
import io.aeron.cluster.service.ClientSession;
import io.aeron.cluster.service.Cluster;
import io.aeron.cluster.service.ClusteredService;
import io.aeron.cluster.service.ClusteredServiceContainer;
import io.aeron.driver.MediaDriver;
import io.aeron.driver.ThreadingMode;
import io.aeron.logbuffer.Header;
import java.net.DatagramSocket;
import java.net.InetAddress;
import java.util.Arrays;
import java.util.Locale;
import java.util.Random;
import java.util.Scanner;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;
import org.agrona.DirectBuffer;
import org.agrona.collections.IntArrayList;
import org.agrona.concurrent.IdleStrategy;
import org.agrona.concurrent.SleepingIdleStrategy;
import org.agrona.concurrent.UnsafeBuffer;
import org.agrona.concurrent.YieldingIdleStrategy;

/** An Aeron Cluster member for peer-aeron, with the load and the events of the Rust harnesses. */
final class Replica implements ClusteredService {
    /** The time in the last entry. */
    private static final long LAST = -1;
    /** Added to the warm-up, for the JIT compiler. */
    private static final long COMPILING_MS = 8000;
    private static final long TIMEOUT_NS = 30_000_000_000L;

    private final int payload;
    private final long measureMs;
    private final CountDownLatch leads = new CountDownLatch(1);
    private final AtomicLong applied = new AtomicLong();
    private final IntArrayList latenciesUs = new IntArrayList();
    /** The measured time. Entries that are applied after it still have a latency. */
    private volatile long beginNs = Long.MAX_VALUE, endNs = Long.MAX_VALUE;
    private long commits;
    private long digest;

    private Replica(int payload, long measureMs) {
        this.payload = payload;
        this.measureMs = measureMs;
    }

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        int[] numbers = Arrays.stream(args).mapToInt(Integer::parseInt).toArray();
        int idleUs = numbers[0], member = numbers[1] - 1, window = numbers[4], warmupMs = numbers[5];
        Supplier<IdleStrategy> idle =
            () -> idleUs == 0 ? YieldingIdleStrategy.INSTANCE : new SleepingIdleStrategy(idleUs * 1000L);
        Replica replica = new Replica(numbers[3], numbers[6]);
        Scanner parent = new Scanner(System.in);
        String[] ports;
        try (DatagramSocket socket = new DatagramSocket(0, InetAddress.getLoopbackAddress())) {
            emit("{'Listening':{'port':%d}}", socket.getLocalPort());
            ports = parent.nextLine().replaceAll("[^0-9,]", "").split(",");
        }
        new Thread(() -> {
            parent.hasNext();
            Runtime.getRuntime().halt(1);
        }).start();
        replica.start(member, ports, idle);
        if (member == 0) {
            replica.load(window, warmupMs + COMPILING_MS, idle.get());
        }
    }

    private static void emit(String json, Object... values) {
        System.out.println(String.format(Locale.ROOT, json.replace('\'', '"'), values));
    }

    private static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    private void start(int member, String[] ports, Supplier<IdleStrategy> idle) {
        // A member's five endpoints have one port, on five loopback addresses.
        StringBuilder members = new StringBuilder();
        for (int id = 0; id < ports.length; id++) {
            members.append(id);
            for (int address = 1; address <= 5; address++) {
                members.append(",127.0.0.").append(address).append(':').append(ports[id]);
            }
            members.append('|');
        }
        System.setProperty("aeron.dir", System.getenv("PEER_MEMORY") + "/" + member);
        String replication = "aeron:udp?endpoint=127.0.0.1:0";
        MediaDriver.Context driver = new MediaDriver.Context()
            .threadingMode(ThreadingMode.SHARED).sharedIdleStrategy(idle.get())
            .mtuLength(8 << 10).ipcMtuLength(8 << 10).ipcTermBufferLength(4 << 20).publicationTermBufferLength(1 << 20);
        Archive.Context archive = new Archive.Context()
            .threadingMode(ArchiveThreadingMode.SHARED).idleStrategySupplier(idle)
            .controlChannel("aeron:udp?endpoint=127.0.0.5:" + ports[member]).replicationChannel(replication)
            .fileSyncLevel(1).catalogFileSyncLevel(1);
        ConsensusModule.Context consensus = new ConsensusModule.Context()
            .clusterMemberId(member).clusterMembers(members.toString()).appointedLeaderId(0)
            .ingressChannel("aeron:udp").isIpcIngressAllowed(true).ingressFragmentLimit(1024)
            .logChannel("aeron:udp?term-length=4m|mtu=32k").replicationChannel(replication)
            .fileSyncLevel(1).idleStrategySupplier(idle);
        ClusteredMediaDriver.launch(driver, archive, consensus);
        ClusteredServiceContainer.launch(new ClusteredServiceContainer.Context()
            .clusteredService(this).logFragmentLimit(1024).idleStrategySupplier(idle).errorHandler(Replica::fail));
    }

    private void load(int window, long warmupMs, IdleStrategy idle) throws InterruptedException {
        leads.await();
        AeronCluster cluster = AeronCluster.connect(new AeronCluster.Context()
            .aeron(Aeron.connect()).ingressChannel("aeron:ipc").egressChannel("aeron:ipc").messageTimeoutNs(TIMEOUT_NS));
        UnsafeBuffer entry = new UnsafeBuffer(new byte[payload]);
        new Random(1).nextBytes(entry.byteArray());
        beginNs = System.nanoTime() + warmupMs * 1_000_000;
        endNs = beginNs + measureMs * 1_000_000;
        boolean isMeasuring = false;
        long stamp = 0;
        for (long sequence = 0; stamp != LAST; sequence++) {
            while (sequence - applied.get() >= window) {
                idle.idle();
            }
            stamp = System.nanoTime();
            if (stamp >= endNs) {
                emit("'Ended'");
                stamp = LAST;
            } else if (stamp >= beginNs && !isMeasuring) {
                isMeasuring = true;
                emit("'Measuring'");
            }
            entry.putLong(0, sequence);
            entry.putLong(8, stamp);
            while (cluster.offer(entry, 0, payload) < 0) {
                idle.idle();
            }
        }
    }

    @Override
    public void onSessionMessage(ClientSession session, long time, DirectBuffer buffer, int at, int length, Header header) {
        long sequence = applied.get(), stamp = buffer.getLong(at + 8), nowNs = System.nanoTime();
        if (length != payload || buffer.getLong(at) != sequence) {
            throw new IllegalStateException("the cluster committed another entry than number " + sequence);
        } else if (stamp == LAST) {
            finish(sequence);
        } else if (nowNs >= beginNs) {
            latenciesUs.addInt((int) ((nowNs - stamp) / 1000));
            if (nowNs < endNs) {
                commits++;
            }
        }
        digest += stamp;
        applied.lazySet(sequence + 1);
    }

    private void finish(long entries) {
        int[] all = latenciesUs.toIntArray();
        if (all.length > 0) {
            Arrays.sort(all);
            emit("{'Measured':{'commits':%d,'seconds':%f,'p50_us':%d,'p99_us':%d}}",
                commits, measureMs / 1e3, all[all.length / 2], all[(int) (all.length * 0.99)]);
        }
        emit("{'Finished':{'entries':%d,'digest':%s}}", entries, Long.toUnsignedString(digest));
    }

    @Override
    public void onRoleChange(Cluster.Role role) {
        if (role == Cluster.Role.LEADER) {
            leads.countDown();
        }
    }

    @Override public void onStart(Cluster cluster, Image snapshot) {}
    @Override public void onSessionOpen(ClientSession session, long time) {}
    @Override public void onSessionClose(ClientSession session, long time, CloseReason reason) {}
    @Override public void onTimerEvent(long id, long time) {}
    @Override public void onTakeSnapshot(ExclusivePublication snapshot) {}
    @Override public void onTerminate(Cluster cluster) {}
}
