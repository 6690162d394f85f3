package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// produceLines is franz-go for refusal_cases.py, which describes the lines on standard input and output.
func produceLines(bootstrap, timeoutMs string) error {
	timeout, err := time.ParseDuration(timeoutMs + "ms")
	if err != nil {
		return err
	}
	client, err := kgo.NewClient(kgo.SeedBrokers(strings.Split(bootstrap, ",")...), kgo.AllowAutoTopicCreation(), kgo.ProducerLinger(0),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.RecordDeliveryTimeout(timeout), kgo.ProduceRequestTimeout(timeout/2),
		kgo.MetadataMinAge(100*time.Millisecond), kgo.UnknownTopicRetries(-1))
	if err != nil {
		return err
	}
	defer client.Close()
	outcomes := make(chan string, 10_000)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if topic, value, found := strings.Cut(lines.Text(), " "); found {
			client.Produce(context.Background(), &kgo.Record{Topic: topic, Value: []byte(value)}, func(_ *kgo.Record, err error) {
				outcomes <- fmt.Sprintf("%s=%t ", value, err == nil)
			})
		}
		for len(outcomes) > 0 {
			fmt.Print(<-outcomes)
		}
		fmt.Println()
	}
	return nil
}
