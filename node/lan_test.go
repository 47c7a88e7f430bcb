package node

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/node/shard"
)

// lan is a simulated network for tests that start and close their nodes themselves.
type lan struct {
	t     *testing.T
	net   *network.Network
	hosts int
}

// onLAN runs a test in virtual time. Tests with several nodes need virtual time, because on a busy machine leaders would miss
// real-time heartbeats.
func onLAN(t *testing.T, test func(t *testing.T, l *lan)) {
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Minute) }) // let pending leadership transfers time out
		test(t, &lan{t: t, net: network.New(1)})
	})
}

// host returns a machine with a new address. It is a loopback address, so a node there needs no join secret.
func (l *lan) host() *network.Host {
	l.hosts++
	return l.net.Host(fmt.Sprint("127.0.0.", l.hosts))
}

// attach puts a node on a new host.
func (l *lan) attach(cfg *Config) {
	host := l.host()
	peer, err := host.Listen(1)
	if err != nil {
		l.t.Fatal(err)
	}

	packets, err := host.ListenGossip(2)
	if err != nil {
		l.t.Fatal(err)
	}

	cfg.Peer, cfg.Gossip, cfg.GossipTransport, cfg.Dial = peer, host.Addr(2), packets, host.Dial
	cfg.Timing = shard.Timing{}
	cfg.LogBytes = 256 << 10
	cfg.Memory = 64 << 20
}

// start starts a node on a new host of the simulated network. The arguments are those of startTestNode.
func (l *lan) start(name, dir, join string, change ...func(*Config)) *Node {
	l.t.Helper()
	return startTestNode(l.t, name, dir, join, append(change, l.attach)...)
}
