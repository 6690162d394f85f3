package main

import (
	"context"
	"fmt"
	"reflect"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// queue makes a topic with records, and sets up a share group of the same name in which no lock expires during a check.
func (c *cluster) queue(name string, count int) (string, error) {
	queue, err := c.topic("share-"+name, 1)
	if err != nil {
		return "", err
	}
	group := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: queue}
	for key, value := range map[string]string{
		"share.auto.offset.reset": "earliest", "share.delivery.count.limit": "3",
		"share.heartbeat.interval.ms": "500", "share.record.lock.duration.ms": "600000",
	} {
		group.Configs = append(group.Configs, kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: key, Value: &value})
	}
	request := kmsg.NewPtrIncrementalAlterConfigsRequest()
	request.Resources = append(request.Resources, group)
	response, err := request.RequestWith(context.Background(), c.client)
	if err != nil {
		return "", err
	}
	if err := kerr.ErrorForCode(response.Resources[0].ErrorCode); err != nil {
		return "", err
	}
	return queue, c.append(queue, 1, count)
}

// checkDeliveries answers each record, compares the delivery counts by offset, and waits until the group has finished all.
func (c *cluster) checkDeliveries(name string, expected [][]int32, answer func(*kgo.Client, *kgo.Record), more ...kgo.Opt) error {
	queue, err := c.queue(name, len(expected))
	if err != nil {
		return err
	}
	ctx, fail := context.WithCancelCause(context.Background())
	defer fail(nil)
	worker, err := kgo.NewClient(append(more, kgo.SeedBrokers(c.bootstrap), kgo.ShareGroup(queue), kgo.ConsumeTopics(queue),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
			if err := results.Error(); err != nil {
				fail(err)
			}
		}))...)
	if err != nil {
		return err
	}
	defer worker.Close()
	found, left := make([][]int32, len(expected)), 0
	for _, counts := range expected {
		left += len(counts)
	}
	for left > 0 {
		fetches := worker.PollFetches(ctx)
		for record := range fetches.RecordsAll() {
			found[record.Offset] = append(found[record.Offset], record.DeliveryCount())
			answer(worker, record)
			left--
		}
		if fetches.Err() != nil || worker.FlushAcks(ctx) != nil || ctx.Err() != nil {
			return fmt.Errorf("fetch: %v, acknowledge: %v", fetches.Err(), context.Cause(ctx))
		}
	}
	if !reflect.DeepEqual(found, expected) {
		return fmt.Errorf("delivery counts: %v, expected: %v", found, expected)
	}
	return waitFor(func() (bool, error) {
		groups, err := c.admin.DescribeShareGroupOffsets(ctx, queue)
		progress, isListed := groups[queue].Offsets[queue][0]
		return isListed && progress.Lag == 0, err
	})
}

func shareChecks(on *cluster) []check {
	return []check{
		{"franz-go", "share group: accept, release up to the delivery limit, reject", func() error {
			return on.checkDeliveries("answers", [][]int32{{1}, {1, 2, 3}, {1}}, func(_ *kgo.Client, record *kgo.Record) {
				record.Ack([]kgo.AckStatus{kgo.AckAccept, kgo.AckRelease, kgo.AckReject}[record.Offset])
			})
		}},
		{"franz-go", "share group: a strict limit on records, renewal", func() error {
			return on.checkDeliveries("renewal", [][]int32{{1}, {1}, {1}, {1}, {1}}, func(worker *kgo.Client, record *kgo.Record) {
				record.Ack(kgo.AckRenew)
				// The callback reports a failure.
				_ = worker.FlushAcks(context.Background())
				record.Ack(kgo.AckAccept)
			}, kgo.ShareMaxRecords(2), kgo.ShareMaxRecordsStrict())
		}},
	}
}
