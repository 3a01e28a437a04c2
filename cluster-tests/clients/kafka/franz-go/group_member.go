package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	commitInterval            = 200 * time.Millisecond
	joinGroupKey              = 11
	consumerGroupHeartbeatKey = 68
	clockMonotonic            = 1
)

// report prints an event with the time of CLOCK_MONOTONIC, which the time package does not expose.
func report(kind string, words ...any) {
	var now syscall.Timespec
	syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockMonotonic, uintptr(unsafe.Pointer(&now)), 0)
	fmt.Println(append([]any{now.Nano(), kind}, words...)...)
}

func reportPartitions(kind string, topics map[string][]int32) {
	var words []any
	for _, partitions := range topics {
		for _, partition := range partitions {
			words = append(words, partition)
		}
	}
	report(kind, words...)
}

func milliseconds(text string) time.Duration {
	number, err := strconv.Atoi(text)
	check(err)
	return time.Duration(number) * time.Millisecond
}

// dialWithRetriableRefusal reports a refused connection as a closed one, after which franz-go retries every request. It
// does not retry an OffsetFetch after a refusal, so a classic member would otherwise give up its partitions if the
// coordinator is killed just after an assignment.
func dialWithRetriableRefusal(ctx context.Context, network, address string) (net.Conn, error) {
	dialer := net.Dialer{Timeout: 10 * time.Second}
	connection, err := dialer.DialContext(ctx, network, address)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return nil, &net.OpError{Op: "dial", Net: network, Err: fmt.Errorf("%s refused: %w", address, net.ErrClosed)}
	}
	return connection, err
}

// membership is one client, from `join` to `leave`.
type membership struct {
	client     *kgo.Client
	isClassic  bool
	heartbeats atomic.Int64

	// The callbacks run in goroutines of the client.
	mutex           sync.Mutex
	uncommitted     map[int32]*kgo.Record
	revocationDelay time.Duration
}

// groupMember is a member of a consumer group: `member group BOOTSTRAP`. managed_groups.py describes its commands and
// events.
func groupMember(at string) {
	commands := make(chan []string, 16)
	go func() {
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			commands <- strings.Fields(lines.Text())
		}
		os.Exit(0)
	}()

	report("ready")
	for command := range commands {
		settings := map[string]string{}
		for _, setting := range command[2:] {
			name, value, _ := strings.Cut(setting, "=")
			settings[name] = value
		}
		join(at, command[1], settings).run(commands)
	}
}

func join(at, topic string, settings map[string]string) *membership {
	member := &membership{isClassic: settings["group.protocol"] == "classic", uncommitted: map[int32]*kgo.Record{}}
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(at, ",")...),
		kgo.ConsumerGroup(settings["group.id"]),
		kgo.ClientID(settings["client.id"]),
		kgo.ConsumeTopics(topic),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.DisableAutoCommit(),
		// Otherwise a connection that is opened while its node is killed counts as a wrong TLS or SASL configuration.
		kgo.AlwaysRetryEOF(),
		kgo.Dialer(dialWithRetriableRefusal),
		kgo.BlockRebalanceOnPoll(),
		kgo.OnPartitionsAssigned(member.assigned),
		kgo.OnPartitionsRevoked(member.revoked),
		kgo.OnPartitionsLost(member.lost),
		kgo.WithHooks(member),
	}
	if !member.isClassic {
		options = append(options, kgo.ServerSideBalancer())
	}
	if settings["partition.assignment.strategy"] == "range" || settings["group.remote.assignor"] == "range" {
		options = append(options, kgo.Balancers(kgo.RangeBalancer()))
	}
	for name, value := range settings {
		switch name {
		case "group.instance.id":
			options = append(options, kgo.InstanceID(value))
		case "session.timeout.ms":
			options = append(options, kgo.SessionTimeout(milliseconds(value)))
		case "heartbeat.interval.ms":
			options = append(options, kgo.HeartbeatInterval(milliseconds(value)))
		case "max.poll.interval.ms":
			options = append(options, kgo.RebalanceTimeout(milliseconds(value)))
		}
	}

	report("joining")
	client, err := kgo.NewClient(options...)
	check(err)
	member.client = client
	return member
}

// OnBrokerWrite counts heartbeats. It also notices if the client falls back to the classic protocol, which it does silently.
func (member *membership) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, _ error) {
	if key == consumerGroupHeartbeatKey {
		report("heartbeats", member.heartbeats.Add(1))
	}
	if key == joinGroupKey && !member.isClassic {
		log.Fatal("franz-go uses the classic protocol although it was asked for the new one")
	}
}

func (member *membership) assigned(_ context.Context, _ *kgo.Client, topics map[string][]int32) {
	reportPartitions("assigned", topics)
}

func (member *membership) revoked(_ context.Context, client *kgo.Client, topics map[string][]int32) {
	// The client also calls this at the end of each session, without partitions.
	if len(topics) == 0 {
		return
	}
	member.commit(client)
	member.forget("revoked", topics)

	member.mutex.Lock()
	defer member.mutex.Unlock()
	time.Sleep(member.revocationDelay)
	member.revocationDelay = 0
}

func (member *membership) lost(_ context.Context, _ *kgo.Client, topics map[string][]int32) {
	member.forget("lost", topics)
}

func (member *membership) forget(kind string, topics map[string][]int32) {
	member.mutex.Lock()
	defer member.mutex.Unlock()
	for _, partitions := range topics {
		for _, partition := range partitions {
			delete(member.uncommitted, partition)
		}
	}
	reportPartitions(kind, topics)
}

func (member *membership) commit(client *kgo.Client) {
	member.mutex.Lock()
	defer member.mutex.Unlock()
	if len(member.uncommitted) == 0 {
		return
	}

	if err := client.CommitRecords(context.Background(), slices.Collect(maps.Values(member.uncommitted))...); err != nil {
		report("refused", err)
		return
	}
	clear(member.uncommitted)
	report("committed")
}

// poll reads once. No callback runs from then until AllowRebalance.
func (member *membership) poll() {
	polling, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
	defer cancel()
	fetches := member.client.PollRecords(polling, 500)
	fetches.EachError(func(_ string, _ int32, err error) {
		// If the coordinator moves during a classic join, the client says so and joins again.
		isMoving := errors.Is(err, kerr.NotCoordinator) || errors.Is(err, kerr.CoordinatorNotAvailable)
		if err != context.DeadlineExceeded && !isMoving {
			report("error", err)
		}
	})

	member.mutex.Lock()
	defer member.mutex.Unlock()
	var values []any
	for _, record := range fetches.Records() {
		values = append(values, string(record.Value))
		member.uncommitted[record.Partition] = record
	}
	if len(values) > 0 {
		report("read", values...)
	}
}

func (member *membership) stall(beforePoll, inRevocation time.Duration) {
	member.commit(member.client)
	member.mutex.Lock()
	member.revocationDelay = inRevocation
	member.mutex.Unlock()
	report("stalling")
	time.Sleep(beforePoll)
}

// run reads until it is told to leave.
func (member *membership) run(commands chan []string) {
	nextCommit := time.Now()
	for {
		member.poll()
		if time.Now().After(nextCommit) {
			member.commit(member.client)
			nextCommit = time.Now().Add(commitInterval)
		}

		if len(commands) > 0 {
			command := <-commands
			if command[0] == "leave" {
				break
			}
			member.stall(milliseconds(command[1]), milliseconds(command[2]))
		}
		member.client.AllowRebalance()
	}

	member.commit(member.client)
	report("leaving")
	member.client.CloseAllowingRebalance()
	report("left")
}
