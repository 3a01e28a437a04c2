package main

import (
	"context"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// rebalance does the same as rebalance_worker.py, with franz-go: `member rebalance BOOTSTRAP NAME PROTOCOL WORKER`.
func rebalance(at, name, protocol, worker string) {
	balancer := map[string]kgo.GroupBalancer{"eager": kgo.RangeBalancer(), "cooperative": kgo.CooperativeStickyBalancer()}[protocol]
	for {
		session, err := kgo.NewGroupTransactSession(
			kgo.SeedBrokers(strings.Split(at, ",")...),
			kgo.TransactionalID(name+"-"+worker),
			kgo.ConsumerGroup(name),
			kgo.Balancers(balancer),
			kgo.ConsumeTopics(name+"-in"),
			kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
			kgo.HeartbeatInterval(100*time.Millisecond),
			kgo.FetchMaxWait(100*time.Millisecond),
			kgo.ProducerLinger(0),
			kgo.RecordPartitioner(kgo.ManualPartitioner()),
		)
		check(err)
		// A session aborts its first transaction after each revocation. If the visitor left before the second one, a
		// busy machine would never see a commit.
		aborted := false
		for joined := time.Now(); worker != "visitor" || aborted || time.Since(joined) < time.Second; {
			aborted = copyRecords(session, name+"-out")
		}
		session.Close()
		time.Sleep(time.Second)
	}
}

// copyRecords copies the records of one poll, and reports whether the transaction was aborted. The session then reads
// the records again by itself.
func copyRecords(session *kgo.GroupTransactSession, output string) (aborted bool) {
	polling, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
	defer cancel()
	records := session.PollRecords(polling, 100).Records()
	if len(records) == 0 {
		return false
	}

	var copies []*kgo.Record
	for _, record := range records {
		copies = append(copies, &kgo.Record{Topic: output, Partition: record.Partition, Value: record.Value})
	}
	check(session.Begin())
	check(session.ProduceSync(context.Background(), copies...).FirstErr())
	committed, err := session.End(context.Background(), kgo.TryCommit)
	check(err)
	return !committed
}
