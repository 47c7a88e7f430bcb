package embedded

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/console"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
	"github.com/holdfastdb/holdfast/rpc/security/servertls"
)

// Config configures a node. Only Dir is required.
type Config struct {
	// Dir is the data directory. It is created if it does not exist. Only one node can use it at a time.
	Dir string
	// Name identifies the node in commands and logs, and must be unique in its cluster. The default is "n1".
	Name string
	// Logger receives the node's log. By default, the log is discarded.
	Logger *slog.Logger
	// Memory is roughly how many bytes the node's caches use. The default is 256 MiB, and the minimum is 64 MiB.
	Memory int

	// GRPCAddr and HTTPAddr are the addresses on which the node listens for clients, as host:port. The default is "127.0.0.1:0", a free
	// port of the loopback interface. Any other interface requires AdminKey, and either TLS or Insecure.
	GRPCAddr, HTTPAddr string
	// PeerAddr and GossipAddr are the addresses on which the node listens for other nodes, with the same default. Give the nodes of a
	// cluster fixed ports, so that they find each other after all have restarted. Traffic between machines is always encrypted.
	PeerAddr, GossipAddr string
	// Advertise is the host name or IP address at which others reach the node. It is required if the node listens on all interfaces.
	Advertise string

	// Join lists the gossip addresses of one or more nodes of the cluster to join. If it is empty and Dir belongs to no cluster, the node
	// creates a new cluster.
	Join []string
	// JoinSecret admits nodes to the cluster. Give all nodes the same 64 random hexadecimal digits. It is required to join from
	// another machine, or to join a cluster that requires credentials. A restart does not need it.
	JoinSecret string
	// Shards is the initial number of shards of a new cluster, which split as it grows. The default is 2.
	Shards int
	// Replicas is the number of nodes that store each shard of a new cluster, from 1 to 9. The default is 3. A cluster with fewer nodes
	// stores each shard on all of them.
	Replicas int

	// AdminKey is an API key to store with the admin grant: "hfk_" followed by 64 random hexadecimal digits. If it is set, all clients
	// need a credential, even on loopback. Otherwise every process on the machine has full access. A key that was rotated or revoked is not
	// stored again.
	AdminKey string
	// TLS secures GRPCAddr and HTTPAddr.
	TLS TLSFiles
	// Insecure serves other machines without TLS. They still need a credential, which everyone on the network can then read.
	Insecure bool
}

// TLSFiles are the paths of PEM files, such as those that holdfast cert writes. The node reloads them when they change.
type TLSFiles struct {
	// Cert and Key are the node's certificate and its private key. The certificate must be valid for the host of Node.GRPCAddr.
	Cert, Key string
	// CA has the certificate authorities that the node trusts for client certificates, and that Node.Client trusts for nodes. If it is
	// empty, the node accepts no client certificates, and Node.Client trusts the authorities of the system.
	CA string
}

const (
	defaultAddr              = "127.0.0.1:0"
	defaultName              = "n1"
	minMemory, defaultMemory = 64 << 20, 256 << 20
	maxReplicas              = 9
)

// setDefaults fills in the optional fields, except for Name: the node must know whether that was given.
func (c *Config) setDefaults() {
	c.Logger = cmp.Or(c.Logger, slog.New(slog.DiscardHandler))
	c.Memory = cmp.Or(c.Memory, defaultMemory)
	c.Shards = cmp.Or(c.Shards, 2)
	c.Replicas = cmp.Or(c.Replicas, 3)
	for _, addr := range []*string{&c.GRPCAddr, &c.HTTPAddr, &c.PeerAddr, &c.GossipAddr} {
		*addr = cmp.Or(*addr, defaultAddr)
	}
}

func (c *Config) check() error {
	switch {
	case c.Dir == "":
		return errors.New("set Dir to the path of the data directory")
	case c.Memory < minMemory:
		return fmt.Errorf("set Memory to at least %d bytes", minMemory)
	case c.Shards < 1 || c.Shards > catalog.MaxShards:
		return fmt.Errorf("set Shards to a number from 1 to %d", catalog.MaxShards)
	case c.Replicas < 1 || c.Replicas > maxReplicas:
		return fmt.Errorf("set Replicas to a number from 1 to %d", maxReplicas)
	case c.TLS != TLSFiles{} && (c.TLS.Cert == "" || c.TLS.Key == ""):
		return errors.New("set both TLS.Cert and TLS.Key")
	case c.TLS != TLSFiles{} && c.Insecure:
		return errors.New("set either TLS or Insecure")
	}

	if c.AdminKey != "" {
		if err := keys.CheckSecret(c.AdminKey); err != nil {
			return fmt.Errorf("AdminKey: %w", err)
		}
	}

	if _, _, err := net.SplitHostPort(c.Advertise); err == nil || net.ParseIP(c.Advertise).IsUnspecified() {
		return fmt.Errorf("set Advertise to a host name or an IP address without a port, instead of %q", c.Advertise)
	}
	for _, addr := range c.Join {
		if _, _, err := net.SplitHostPort(addr); err != nil {
			return fmt.Errorf("Join: %w", err)
		}
	}

	return cmp.Or(
		c.checkAddr("GRPCAddr", c.GRPCAddr), c.checkAddr("HTTPAddr", c.HTTPAddr),
		c.checkAddr("PeerAddr", c.PeerAddr), c.checkAddr("GossipAddr", c.GossipAddr),
		c.checkSecured("GRPCAddr", c.GRPCAddr), c.checkSecured("HTTPAddr", c.HTTPAddr),
	)
}

// checkAddr returns an error unless the node can tell others how to reach a listener.
func (c *Config) checkAddr(field, addr string) error {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return fmt.Errorf("%s: %w", field, err)
	}

	if isWildcard := host == "" || net.ParseIP(host).IsUnspecified(); isWildcard && c.Advertise == "" {
		return fmt.Errorf("%s %s listens on all interfaces: set Advertise to the host at which others reach this node", field, addr)
	}
	return nil
}

// checkSecured applies the binary's rules to a listener for clients. The node itself requires credentials beyond loopback, so without
// AdminKey no client could use it.
func (c *Config) checkSecured(field, addr string) error {
	host, _, _ := net.SplitHostPort(addr)
	switch {
	case host == "localhost" || net.ParseIP(host).IsLoopback():
		return nil
	case c.AdminKey == "":
		return fmt.Errorf("%s %s can be reached from other machines, so clients need credentials: set AdminKey", field, addr)
	case c.TLS == TLSFiles{} && !c.Insecure:
		return fmt.Errorf("%s %s would serve plain text to other machines: set TLS, or Insecure if the network is private", field, addr)
	}
	return nil
}

func (c *Config) process() process.Config {
	return process.Config{
		GRPC: c.GRPCAddr, HTTP: c.HTTPAddr, Peer: c.PeerAddr, Advertise: c.Advertise,
		Auth:        c.AdminKey != "",
		Credentials: keys.Options{AdminKey: c.AdminKey},
		TLS: process.TLS{Config: servertls.Config{
			Node: servertls.Pair{Cert: c.TLS.Cert, Key: c.TLS.Key}, ClientCA: c.TLS.CA,
		}},
		Console: console.Options{Path: console.DefaultPath},
		Node: node.Config{
			Name: cmp.Or(c.Name, defaultName), NameIsDefault: c.Name == "",
			Dir: c.Dir, Memory: c.Memory, Logger: c.Logger,
			Gossip: c.GossipAddr, Join: c.Join, JoinSecret: c.JoinSecret,
			Bootstrap: len(c.Join) == 0, Shards: uint32(c.Shards), Replicas: c.Replicas,
			CampaignIfAlone: true,
		},
	}
}

// client returns the configuration of a client for the node at addr.
func (c *Config) client(addr string) client.Config {
	cfg := client.Config{Addrs: []string{addr}, APIKey: c.AdminKey, AllowPlaintextKey: c.Insecure}
	if c.TLS != (TLSFiles{}) {
		cfg.TLS = &tls.Config{MinVersion: tls.VersionTLS12}
		cfg.TLSFiles.CA = c.TLS.CA
	}
	return cfg
}
