// A share consumer: `franz-go-worker BOOTSTRAP QUEUE TOPIC NAME`. queue_workers.py describes its jobs and events.
// It is built twice, with the franz-go versions of go.mod and of old.mod.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"
	"unsafe"

	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	clockMonotonic = 1
	haltStatus     = 3
)

var bootstrap, queue, topic, name = os.Args[1], os.Args[2], os.Args[3], os.Args[4]

func main() {
	running, stop := context.WithCancel(context.Background())
	go func() {
		io.Copy(io.Discard, os.Stdin)
		stop()
	}()

	for running.Err() == nil {
		work(running)
		report("closed")
	}
}

// work runs a new client until the program ends or a job makes it close.
func work(running context.Context) {
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(bootstrap, ",")...),
		kgo.ShareGroup(queue),
		kgo.ClientID(name),
		kgo.ConsumeTopics(topic),
		// Otherwise a connection that is opened while its node is killed counts as a wrong TLS or SASL configuration.
		kgo.AlwaysRetryEOF(),
		// By default, the client may need 5 s to look for a new leader.
		kgo.MetadataMinAge(100 * time.Millisecond),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
			for _, result := range results {
				if result.Err != nil {
					report("refused", result.Partition, result.Err)
				}
			}
		}),
	}
	maxRecords, _ := strconv.Atoi(os.Getenv("MAX_POLL_RECORDS"))
	if maxRecords > 0 {
		options = append(options, kgo.ShareMaxRecords(int32(maxRecords)))
	}
	client, err := kgo.NewClient(options...)
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	for isLastPoll := false; !isLastPoll && running.Err() == nil; {
		fetches := client.PollRecords(running, maxRecords)
		fetches.EachError(func(_ string, _ int32, err error) {
			if !errors.Is(err, context.Canceled) {
				report("error", err)
			}
		})

		for _, record := range fetches.Records() {
			job := process(record)
			switch job {
			case "halt":
				reportRecord(record, job)
				os.Exit(haltStatus)
			case "throw":
				reportRecord(record, job)
				return
			case "last":
				isLastPoll = true
			}
			outcome := outcomeOf(job, record)
			reportRecord(record, outcome)
			record.Ack(outcome)
		}
	}
}

// process takes as long as the record says, and returns its job.
func process(record *kgo.Record) string {
	job, argument, _ := strings.Cut(string(record.Value), " ")
	if duration, err := time.ParseDuration(argument); err == nil {
		time.Sleep(duration)
	}
	return job
}

func outcomeOf(job string, record *kgo.Record) kgo.AckStatus {
	switch {
	case job == "fail", job == "release" && record.DeliveryCount() == 1:
		return kgo.AckRelease
	case job == "reject":
		return kgo.AckReject
	default:
		return kgo.AckAccept
	}
}

// report prints an event with the time of CLOCK_MONOTONIC, which the time package does not expose.
func report(words ...any) {
	var now syscall.Timespec
	syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockMonotonic, uintptr(unsafe.Pointer(&now)), 0)
	fmt.Println(append([]any{now.Nano(), name}, words...)...)
}

func reportRecord(record *kgo.Record, outcome any) {
	words := []any{"record", record.Partition, record.Offset, record.DeliveryCount(), outcome}
	words = append(words, record.Timestamp.UnixMilli(), encode(record.Key), encode(record.Value))
	for _, header := range record.Headers {
		words = append(words, header.Key+"="+encode(header.Value))
	}
	report(words...)
}

func encode(field []byte) string {
	if field == nil {
		return "null"
	}
	return fmt.Sprintf("x%x", field)
}
