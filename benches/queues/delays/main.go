// Measures a queue with many delayed jobs, on a node of 256 MiB that it starts, and kills twice.
//
//	go run ./delays [FLAGS] BINARY
//
// Ordinary jobs come at 500 a second throughout, and alone for the first interval. It prints a line for each interval,
// and fails if a job comes early or never. The totals leave out the jobs that were due from a kill until 5 s after it.
package main

import (
	"context"
	"encoding/binary"
	"flag"
	"fmt"
	"io/fs"
	"log"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const interval, outage, ordinaryID = 10 * time.Second, 5 * time.Second, 1 << 62

var (
	jobs       = flag.Int("jobs", 10_000_000, "delayed jobs")
	rate       = flag.Int("rate", 20_000, "delayed jobs that are sent in a second")
	longest    = flag.Duration("delay", time.Hour, "the longest delay")
	partitions = flag.String("partitions", "1", "of the topic")
	durability = flag.String("durability", "fsync", "of the topic")
	address    = flag.String("listen", "127.0.0.1:19092", "for the node's clients")
	admin      = flag.String("admin", "127.0.0.1:19094", "for its admin port")
	ctx        = context.Background()
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

// lateness holds the ms from each job's time to its delivery.
type lateness struct{ ordinary, delayed []float32 }

func (l *lateness) add(id uint64, late time.Duration) {
	all := &l.delayed
	if id == ordinaryID {
		all = &l.ordinary
	}
	*all = append(*all, float32(late.Seconds()*1000))
}

func (l lateness) String() string {
	text := func(all []float32) string {
		if len(all) == 0 {
			return "none"
		}
		slices.Sort(all)
		return fmt.Sprintf("p50 %.1f p99 %.1f max %.0f ms", all[len(all)/2], all[len(all)*99/100], all[len(all)-1])
	}
	return fmt.Sprintf("ordinary %s, delayed %s", text(l.ordinary), text(l.delayed))
}

type tally struct {
	sync.Mutex
	seen                    []bool
	arrived, repeated, sent int
	recent, total           lateness
	killed                  time.Time
	isDown                  bool
}

func connect(more ...kgo.Opt) *kgo.Client {
	soon := func(int) time.Duration { return 100 * time.Millisecond }
	return must(kgo.NewClient(append(more, kgo.SeedBrokers(*address), kgo.DisableClientMetrics(),
		kgo.RetryBackoffFn(soon), kgo.MetadataMinAge(soon(0)), kgo.UnknownTopicRetries(-1))...))
}

func (t *tally) work() {
	worker := connect(kgo.ShareGroup("g"), kgo.ConsumeTopics("jobs"), kgo.MaxConcurrentFetches(0))
	for {
		fetches := worker.PollFetches(ctx)
		now := time.Now()
		t.Lock()
		for record := range fetches.RecordsAll() {
			t.onJob(now, binary.BigEndian.Uint64(record.Value), time.UnixMicro(int64(binary.BigEndian.Uint64(record.Value[8:]))))
		}
		t.Unlock()
		worker.MarkAcks(kgo.AckAccept)
	}
}

func (t *tally) onJob(now time.Time, id uint64, due time.Time) {
	if now.Before(due) {
		log.Panicf("job %d is %v early", id, due.Sub(now))
	}
	if t.isDown && due.After(t.killed) {
		t.isDown = false
		fmt.Printf("from the kill to the next job: %.2f s\n", now.Sub(t.killed).Seconds())
	}
	if id != ordinaryID {
		if t.seen[id] {
			t.repeated++
			return
		}
		t.seen[id] = true
		t.arrived++
	}
	t.recent.add(id, now.Sub(due))
	if due.Sub(t.killed) > outage {
		t.total.add(id, now.Sub(due))
	}
}

func send(producer *kgo.Client, id uint64, due time.Time) {
	value := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(make([]byte, 0, 16), id), uint64(due.UnixMicro()))
	record := &kgo.Record{Topic: "jobs", Value: value}
	if id != ordinaryID {
		record.Headers = []kgo.RecordHeader{{Key: "highwater-deliver-at", Value: strconv.AppendInt(nil, due.UnixMilli(), 10)}}
	}
	producer.Produce(ctx, record, func(record *kgo.Record, err error) { must(record, err) })
}

func (t *tally) produce() {
	producer, began, sent := connect(kgo.ProducerLinger(0)), time.Now().Add(interval), 0
	for range time.Tick(2 * time.Millisecond) {
		now := time.Now()
		send(producer, ordinaryID, now)
		// After a pause it catches up at twice the rate.
		for end := min(*jobs, int(now.Sub(began).Seconds()*float64(*rate)), sent+*rate/250+1); sent < end; sent++ {
			send(producer, uint64(sent), now.Add(rand.N(*longest)).Truncate(time.Millisecond))
		}
		t.Lock()
		t.sent = sent
		t.Unlock()
	}
}

func start(home string) *exec.Cmd {
	node := exec.Command(flag.Arg(0), "serve", "--data-dir", home, "--listen", *address, "--admin", *admin)
	for _, setting := range []string{"memory_bytes=256MiB", "cores.shard_count=1", "cores.pin=false", "cores.spin_us=0", "log.level=warn"} {
		node.Args = append(node.Args, "--set", setting)
	}
	node.Stderr, node.SysProcAttr = os.Stderr, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return must(node, node.Start())
}

func kill(node *exec.Cmd) {
	_, peak, _ := strings.Cut(string(must(os.ReadFile(fmt.Sprintf("/proc/%d/status", node.Process.Pid)))), "VmHWM:")
	state := must(must(node.Process, node.Process.Kill()).Wait())
	fmt.Printf("killed: it had at most %d MiB, and took %.0f s of CPU time\n",
		must(strconv.Atoi(strings.Fields(peak)[0]))>>10, (state.UserTime() + state.SystemTime()).Seconds())
}

func command(words string) {
	for began := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		said, err := exec.Command(flag.Arg(0), strings.Fields(words+" -b "+*address)...).CombinedOutput()
		if err == nil {
			return
		} else if time.Since(began) > time.Minute {
			log.Panicf("%s: %s", words, said)
		}
	}
}

func diskBytes(home string) (sum int64) {
	// Files come and go meanwhile.
	_ = filepath.Walk(filepath.Join(home, "partitions"), func(_ string, file fs.FileInfo, err error) error {
		if err == nil {
			sum += file.Size()
		}
		return nil
	})
	return sum
}

func main() {
	flag.Parse()
	debug.SetGCPercent(400)
	// The node ends with the thread that has started it.
	runtime.LockOSThread()
	home := must(os.MkdirTemp("", "highwater-delays-"))
	defer os.RemoveAll(home)
	node, t := start(home), &tally{seen: make([]bool, *jobs), total: lateness{delayed: make([]float32, 0, *jobs)}}
	command("topic create jobs --partitions " + *partitions + " --config highwater.durability=" + *durability)
	command("group alter g --set share.auto.offset.reset=earliest --set highwater.share.deliver.at.enable=true")
	for range 4 {
		go t.work()
	}
	time.Sleep(time.Second)
	go t.produce()
	began, lastSent, kills := time.Now(), time.Now(), 0
	for now := range time.Tick(interval) {
		t.Lock()
		recent, sent, arrived := t.recent, t.sent, t.arrived
		t.recent = lateness{}
		t.Unlock()
		fmt.Printf("%4.0f s: %8d wait, %4d MB on disk, %s\n", now.Sub(began).Seconds(), sent-arrived, diskBytes(home)/1e6, recent)
		if sent < *jobs {
			lastSent = now
		} else if arrived == *jobs {
			break
		} else if now.Sub(lastSent) > *longest+2*time.Minute {
			log.Panicf("%d jobs have not come", *jobs-arrived)
		}
		// Once halfway through the sending, and once when the most jobs wait.
		if kills < 2 && sent >= *jobs/2*(kills+1) {
			kills++
			kill(node)
			t.Lock()
			t.killed, t.isDown = time.Now(), true
			t.Unlock()
			node = start(home)
		}
	}
	kill(node)
	t.Lock()
	fmt.Printf("all %d came, none early, %d twice: %s\n", *jobs, t.repeated, t.total)
}
