// One member of a group: `member BOOTSTRAP GROUP TOPIC`. It does the same as member.py, with franz-go.
// With TLS_DIR it uses that folder, and logs in by MECHANISM: a SASL mechanism, or "certificate". TOKEN is for OAUTHBEARER.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

// security returns the options for TLS and a login. A file that is missing shows as a refused login.
func security(folder string) []kgo.Opt {
	if folder == "" {
		return nil
	}
	authorities, _ := os.ReadFile(folder + "/ca.crt")
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(authorities)
	if own, err := tls.LoadX509KeyPair(folder+"/tls.crt", folder+"/tls.key"); err == nil {
		config.Certificates = []tls.Certificate{own}
	}
	login, _ := os.ReadFile(folder + "/login")
	user, password, _ := strings.Cut(strings.TrimSpace(string(login)), ":")
	return []kgo.Opt{kgo.DialTLSConfig(config), map[string]kgo.Opt{
		"certificate":   kgo.SASL(),
		"PLAIN":         kgo.SASL(plain.Auth{User: user, Pass: password}.AsMechanism()),
		"SCRAM-SHA-256": kgo.SASL(scram.Auth{User: user, Pass: password}.AsSha256Mechanism()),
		"SCRAM-SHA-512": kgo.SASL(scram.Auth{User: user, Pass: password}.AsSha512Mechanism()),
		"OAUTHBEARER":   kgo.SASL(oauth.Auth{Token: os.Getenv("TOKEN")}.AsMechanism()),
	}[os.Getenv("MECHANISM")]}
}

func main() {
	switch os.Args[1] {
	case "transact":
		transact(os.Args[2], os.Args[3])
		return
	case "rack":
		consumeInRack(os.Args[2], os.Args[3], os.Args[4], os.Args[5])
		return
	case "rebalance":
		rebalance(os.Args[2], os.Args[3], os.Args[4], os.Args[5])
		return
	case "group":
		groupMember(os.Args[2])
		return
	case "mirror":
		useMirror(os.Args[2], os.Args[3], os.Args[4])
		return
	case "registry":
		checkRegistry(os.Args[2], os.Args[3], os.Args[4])
		return
	case "herd":
		herd(os.Args[2], os.Args[3], os.Args[4:])
		return
	}
	running, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	client, err := kgo.NewClient(append(
		security(os.Getenv("TLS_DIR")),
		kgo.SeedBrokers(strings.Split(os.Args[1], ",")...),
		kgo.ConsumerGroup(os.Args[2]),
		kgo.ConsumeTopics(os.Args[3]),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.DisableAutoCommit(),
		kgo.SessionTimeout(6*time.Second),
		kgo.HeartbeatInterval(time.Second),
		// Between a read and its commit, the member keeps its partitions.
		kgo.BlockRebalanceOnPoll(),
	)...)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	for running.Err() == nil {
		read := client.PollRecords(running, 100)
		read.EachRecord(func(record *kgo.Record) { fmt.Println(string(record.Value)) })
		for attempt := 0; read.NumRecords() > 0 && attempt < 50; attempt++ {
			if err := client.CommitUncommittedOffsets(context.Background()); err == nil {
				break
			} else {
				fmt.Fprintln(os.Stderr, "commit:", err)
				time.Sleep(100 * time.Millisecond)
			}
		}
		client.AllowRebalance()
	}
	client.Close()
}
