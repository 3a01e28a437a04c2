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
		for joined := time.Now(); worker != "visitor" || time.Since(joined) < time.Second; {
			copyRecords(session, name+"-out")
		}
		session.Close()
		time.Sleep(time.Second)
	}
}

// copyRecords copies the records of one poll. After a rebalance the session aborts and reads them again by itself.
func copyRecords(session *kgo.GroupTransactSession, output string) {
	polling, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
	defer cancel()
	records := session.PollRecords(polling, 10).Records()
	if len(records) == 0 {
		return
	}

	check(session.Begin())
	for _, record := range records {
		copied := &kgo.Record{Topic: output, Partition: record.Partition, Value: record.Value}
		check(session.ProduceSync(context.Background(), copied).FirstErr())
	}
	_, err := session.End(context.Background(), kgo.TryCommit)
	check(err)
}
