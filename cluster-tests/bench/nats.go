package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const natsConfig = `server_name: %q
listen: %q
jetstream { store_dir: %q, sync_interval: always }
cluster { name: bench, listen: %q, routes: ["nats://%s", "nats://%s", "nats://%s"] }
`

// serveNATS runs a NATS server until ctx is done.
func serveNATS(ctx context.Context, config string) error {
	options, err := server.ProcessConfigFile(config)
	if err != nil {
		return err
	}

	options.NoSigs = true
	s, err := server.NewServer(options)
	if err != nil {
		return err
	}

	s.Start()
	<-ctx.Done()
	s.Shutdown()
	return nil
}

// natsPeer is a running JetStream cluster with three servers.
type natsPeer struct {
	servers []*testproc.Process
	addrs   map[string]string // by server name
	conns   []*nats.Conn
}

func startNATS(ctx context.Context, dir string) (_ *natsPeer, err error) {
	addrs, err := testproc.FreeAddrs(ctx, 6)
	if err != nil {
		return nil, err
	}

	p := &natsPeer{addrs: map[string]string{}}
	defer func() {
		if err != nil {
			p.close()
		}
	}()

	for i := range 3 {
		name := "nats-" + strconv.Itoa(i+1)
		data := filepath.Join(dir, name)

		config := fmt.Appendf(nil, natsConfig, name, addrs[i], data, addrs[3+i], addrs[3], addrs[4], addrs[5])
		if err := os.WriteFile(data+".conf", config, 0o600); err != nil {
			return nil, err
		}

		s, err := startProcess(ctx, os.Args[0], "-serve-nats", data+".conf")
		if err != nil {
			return nil, err
		}

		p.servers = append(p.servers, s)
		p.addrs[name] = addrs[i]
	}

	return p, nil
}

func (p *natsPeer) close() {
	for _, c := range p.conns {
		c.Close()
	}
	stopProcesses(p.servers...)
}

// connectToLeader connects directly to the leader of a stream or consumer. This saves NATS a network hop and keeps the comparison
// fair, because Holdfast's SDK also connects to leaders.
func (p *natsPeer) connectToLeader(group *jetstream.ClusterInfo) (jetstream.JetStream, error) {
	if group == nil || group.Leader == "" || len(group.Replicas) != 2 {
		return nil, errors.New("no leader with two followers")
	}
	return p.connect(group.Leader)
}

func (p *natsPeer) connect(name string) (jetstream.JetStream, error) {
	c, err := nats.Connect(p.addrs[name])
	if err != nil {
		return nil, err
	}
	p.conns = append(p.conns, c)
	return jetstream.New(c)
}

// natsQueue is a stream with a durable pull consumer.
type natsQueue struct {
	name     string
	producer jetstream.JetStream
	consumer jetstream.Consumer
}

// queue creates a queue, retrying for up to a minute while the cluster starts.
func (p *natsPeer) queue(ctx context.Context, name string) (*natsQueue, error) {
	for begin := time.Now(); ; time.Sleep(250 * time.Millisecond) {
		q, err := p.create(ctx, name)
		if err == nil {
			return q, nil
		}
		if ctx.Err() != nil || time.Since(begin) > time.Minute {
			return nil, fmt.Errorf("create a stream in NATS: %w", err)
		}
	}
}

func (p *natsPeer) create(ctx context.Context, name string) (*natsQueue, error) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()

	js, err := p.connect("nats-1")
	if err != nil {
		return nil, err
	}

	stream, err := js.CreateStream(ctx, jetstream.StreamConfig{Name: name, Retention: jetstream.WorkQueuePolicy, Storage: jetstream.FileStorage, Replicas: 3})
	if err != nil {
		return nil, err
	}

	consumer, err := stream.CreateConsumer(ctx, jetstream.ConsumerConfig{Durable: "worker", AckPolicy: jetstream.AckExplicitPolicy})
	if err != nil {
		return nil, err
	}

	q := &natsQueue{name: name}
	if q.producer, err = p.connectToLeader(stream.CachedInfo().Cluster); err != nil {
		return nil, err
	}

	if js, err = p.connectToLeader(consumer.CachedInfo().Cluster); err != nil {
		return nil, err
	}

	q.consumer, err = js.Consumer(ctx, name, "worker")
	return q, err
}

func (q *natsQueue) enqueue(ctx context.Context, payload []byte) error {
	_, err := q.producer.Publish(ctx, q.name, payload)
	return err
}

func (q *natsQueue) work(ctx context.Context, handle handler) error {
	messages, err := q.consumer.Messages(jetstream.PullMaxMessages(workerBatch))
	if err != nil {
		return err
	}
	defer messages.Stop()
	defer context.AfterFunc(ctx, messages.Stop)()

	var running sync.WaitGroup // limited by the consumer's MaxAckPending
	defer running.Wait()

	for {
		m, err := messages.Next()
		if err != nil {
			return err
		}
		running.Go(func() { handle(m.Data(), func() error { return m.DoubleAck(ctx) }) })
	}
}
