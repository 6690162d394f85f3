// The client of `beside.py queues`: a producer and the workers of a share group, with franz-go.
//
//	queues HOST:PORT WORKERS PARTITIONS [TOPIC_SETTING=VALUE...]
//
// It reads one command from each line of its input, and answers with a JSON object of times in seconds. The settings of
// groups and fetches are the defaults of Kafka and of its Java client.
package main

import (
	"bufio"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const recordBytes = 100

var ctx, origin = context.Background(), time.Now()

type figures map[string]float64

type bench struct {
	bootstrap        string
	settings         []string
	partitions       int
	producer         *kgo.Client
	workers          []*kgo.Client
	sent, groups     int64
	finished, joined atomic.Int64
	// The workers wait while a backlog is written.
	gate sync.RWMutex
	// Carries the latency of each record that has the time of its production.
	latencies chan time.Duration
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func (b *bench) createTopic(name string) {
	topic := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: int32(b.partitions), ReplicationFactor: 1}
	for _, setting := range b.settings {
		key, value, _ := strings.Cut(setting, "=")
		topic.Configs = append(topic.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: key, Value: &value})
	}
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = append(request.Topics, topic)
	check(kerr.ErrorForCode(must(request.RequestWith(ctx, b.producer)).Topics[0].ErrorCode))
}

// createGroup returns the name of a new group that begins at the start of its topic.
func (b *bench) createGroup() string {
	b.groups++
	name, request := fmt.Sprint("group-", b.groups), kmsg.NewPtrIncrementalAlterConfigsRequest()
	request.Resources = []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: name,
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: "share.auto.offset.reset", Value: new("earliest")}},
	}}
	check(kerr.ErrorForCode(must(request.RequestWith(ctx, b.producer)).Resources[0].ErrorCode))
	return name
}

// subscribe returns a client that sends one fetch for each poll, with the acknowledgements of the poll before.
func (b *bench) subscribe(group, topic string) *kgo.Client {
	return must(kgo.NewClient(kgo.SeedBrokers(b.bootstrap), kgo.ShareGroup(group), kgo.ConsumeTopics(topic),
		kgo.MaxConcurrentFetches(0), kgo.FetchMaxWait(500*time.Millisecond), kgo.DisableClientMetrics(),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) { check(results.Error()) })))
}

func (b *bench) produce(value []byte) {
	record := &kgo.Record{Topic: "jobs", Partition: int32(b.sent % int64(b.partitions)), Value: value}
	b.producer.Produce(ctx, record, func(_ *kgo.Record, err error) { check(err) })
	b.sent++
}

func (b *bench) work(worker *kgo.Client) {
	join := sync.OnceFunc(func() { b.joined.Add(1) })
	for {
		fetches := worker.PollFetches(ctx)
		check(fetches.Err())
		b.gate.RLock()
		for record := range fetches.RecordsAll() {
			if produced := binary.BigEndian.Uint64(record.Value); produced != 0 {
				b.latencies <- time.Since(origin) - time.Duration(produced)
			}
			if record.DeliveryCount() != 1 {
				log.Fatalf("offset %d was delivered again", record.Offset)
			}
		}
		worker.MarkAcks(kgo.AckAccept)
		b.gate.RUnlock()
		if count := fetches.NumRecords(); count > 0 {
			b.finished.Add(int64(count))
			join()
		}
	}
}

// finish waits until the workers have accepted all records and the broker has confirmed it. It returns the time of the
// last acceptance: the last confirmations come with fetches that find nothing, and so wait for their timeout.
func (b *bench) finish() time.Time {
	for b.finished.Load() < b.sent {
		time.Sleep(time.Millisecond)
	}
	accepted := time.Now()
	var all sync.WaitGroup
	for _, worker := range b.workers {
		all.Go(func() { check(worker.FlushAcks(ctx)) })
	}
	all.Wait()
	return accepted
}

// join starts the workers, and waits until each has had a record.
func (b *bench) join() figures {
	group := b.createGroup()
	for n := range b.workers {
		b.workers[n] = b.subscribe(group, "jobs")
		go b.work(b.workers[n])
	}
	for b.joined.Load() < int64(len(b.workers)) {
		b.produce(make([]byte, recordBytes))
		time.Sleep(time.Millisecond)
	}
	b.finish()
	return figures{}
}

// first measures how long the first member of a new group waits for a record that is already there.
func (b *bench) first() figures {
	group, began := b.createGroup(), time.Now()
	worker := b.subscribe(group, "single")
	defer worker.Close()
	for {
		fetches := worker.PollFetches(ctx)
		check(fetches.Err())
		if !fetches.Empty() {
			return figures{"first": time.Since(began).Seconds()}
		}
	}
}

func (b *bench) fill(count int) figures {
	b.gate.Lock()
	value := make([]byte, recordBytes)
	for range count {
		b.produce(value)
	}
	check(b.producer.Flush(ctx))
	return figures{}
}

func (b *bench) drain() figures {
	began := time.Now()
	b.gate.Unlock()
	return figures{"drain": b.finish().Sub(began).Seconds()}
}

// trickle produces records at a rate per second, and measures the time until a worker has each.
func (b *bench) trickle(count, rate int) figures {
	began, latencies := time.Now(), make([]time.Duration, count)
	for n := range count {
		time.Sleep(time.Until(began.Add(time.Duration(n) * time.Second / time.Duration(rate))))
		value := make([]byte, recordBytes)
		binary.BigEndian.PutUint64(value, uint64(time.Since(origin)))
		b.produce(value)
	}
	for n := range latencies {
		latencies[n] = <-b.latencies
	}
	b.finish()
	slices.Sort(latencies)
	return figures{"p50": latencies[count/2].Seconds(), "p99": latencies[count*99/100].Seconds()}
}

func main() {
	// The client shares the cores with the broker, so it spends memory to save collections.
	debug.SetGCPercent(800)
	b := &bench{bootstrap: os.Args[1], settings: os.Args[4:], latencies: make(chan time.Duration, 1<<20)}
	b.workers, b.partitions = make([]*kgo.Client, must(strconv.Atoi(os.Args[2]))), must(strconv.Atoi(os.Args[3]))
	b.producer = must(kgo.NewClient(kgo.SeedBrokers(b.bootstrap), kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerLinger(0), kgo.ProducerBatchMaxBytes(16<<10), kgo.ProducerBatchCompression(kgo.NoCompression()),
		kgo.DisableClientMetrics()))
	b.createTopic("jobs")
	b.createTopic("single")
	check(b.producer.ProduceSync(ctx, &kgo.Record{Topic: "single"}).FirstErr())
	var count, rate int
	commands := map[string]func() figures{
		"first": b.first, "join": b.join, "drain": b.drain,
		"fill":    func() figures { return b.fill(count) },
		"trickle": func() figures { return b.trickle(count, rate) },
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var name string
		must(fmt.Sscan(lines.Text(), &name, &count, &rate))
		check(json.NewEncoder(os.Stdout).Encode(commands[name]()))
	}
}
