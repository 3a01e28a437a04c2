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

// useMirror does the same as mirror_client.py, with franz-go: `member mirror BOOTSTRAP TOPIC GROUP`.
func useMirror(at, topic, group string) {
	client, err := kgo.NewClient(
		kgo.SeedBrokers(strings.Split(at, ",")...),
		kgo.ConsumerGroup(group),
		kgo.ConsumeTopics(topic),
		kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.AutoCommitInterval(200*time.Millisecond),
		// franz-go commits only the offsets of records that it has returned, so a final marker would remain as lag.
		kgo.KeepControlRecords(),
	)
	check(err)

	go func() {
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			record := &kgo.Record{Topic: topic, Value: []byte(lines.Text())}
			if err := client.ProduceSync(context.Background(), record).FirstErr(); err != nil {
				fmt.Println("refused", err)
			} else {
				fmt.Println("written")
			}
		}
	}()

	for {
		fetches := client.PollFetches(context.Background())
		check(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) {
			if !record.Attrs.IsControl() {
				fmt.Println("record", record.Offset, string(record.Value))
			}
		})
	}
}
