package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// consumeInRack does the same as rack_consumer.py, with franz-go: `member rack BOOTSTRAP TOPIC RACK RECHECK_MS`.
func consumeInRack(at, topic, rack, recheckMs string) {
	recheck, err := time.ParseDuration(recheckMs + "ms")
	check(err)
	client, err := kgo.NewClient(
		kgo.SeedBrokers(strings.Split(at, ",")...),
		kgo.Rack(rack),
		// Until then, franz-go waits for a follower that is down. The default is 30 minutes.
		kgo.RecheckPreferredReplicaInterval(recheck),
		kgo.ConsumeTopics(topic),
		kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()),
	)
	check(err)
	for {
		fetches := client.PollFetches(context.Background())
		check(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { fmt.Println(record.Partition, record.Offset) })
	}
}
