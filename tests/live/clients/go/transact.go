package main

import (
	"bufio"
	"context"
	"fmt"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
)

// transactLines is franz-go for sequence_cases.py, which describes the lines on standard input and output.
func transactLines(bootstrap, topic string) error {
	client, err := kgo.NewClient(kgo.SeedBrokers(bootstrap), kgo.TransactionalID(topic), kgo.DefaultProduceTopic(topic))
	if err != nil {
		return err
	}
	defer client.Close()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if err := client.BeginTransaction(); err != nil {
			return err
		}
		refusal := client.ProduceSync(context.Background(), kgo.StringRecord(lines.Text())).FirstErr()
		if err := client.EndTransaction(context.Background(), refusal == nil); err != nil {
			return err
		}
		if refusal == nil {
			fmt.Println("committed")
		} else {
			fmt.Printf("aborted %q\n", refusal)
		}
	}
	return nil
}
