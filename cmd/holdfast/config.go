package main

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/operations/backup"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/bytesize"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/operations/monitor"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// envPrefix is the prefix of every flag's environment variable. For example, HOLDFAST_RAFT_LOG sets --raft-log.
const envPrefix = "HOLDFAST_"

// Bounds of --heartbeat. Below the minimum, followers mistake a slow disk or a busy CPU for a dead leader. Above the maximum,
// elections take longer than clients wait.
const minHeartbeat, maxHeartbeat = 50 * time.Millisecond, 30 * time.Second

// minSnapshotRate is the minimum of --snapshot-rate. It rejects a value whose unit was forgotten, as in --snapshot-rate 32.
const minSnapshotRate = 1 << 20

// minMemory is the minimum of --memory. It rejects a value whose unit was forgotten, as in --memory 2.
const minMemory = 64 << 20

// minChecksumInterval is the minimum of --checksum-interval. It is this low for the benefit of tests.
const minChecksumInterval = time.Second

type byteSize = bytesize.Size

// serverConfig is the configuration of a node. Every field can be set by a flag, an environment variable or a YAML key,
// in this order of precedence.
type serverConfig struct {
	name, data                  string
	grpc, http, peer, gossip    string
	advertise                   string
	types                       []serve.Options // the flags of data types
	trustedProxies              networks
	geoip                       string
	auth                        bool
	anonymous                   grantList
	credentials                 credentialFlags
	bootstrap                   bool
	founder, peerAdvertise      string
	join, hosts, origins        []string
	shards, replicas            int
	zone                        string
	holdUpgrade                 bool
	raftLog                     string
	trailingEntries             uint64
	snapshotRate, memory        byteSize
	memoryShares                memoryShares
	heartbeat, checksumInterval time.Duration
	joinSecretFile              string
	ring                        ringSource
	backup                      backup.ScheduleFlags
	monitor                     monitor.Options
	flightRecorder              bool
	sessionKeys                 string // path of the key file
	sessionKeyset               string // contents of a key file; not a flag, because other users can see command lines
	tls                         tlsFlags
	console                     consoleFlags
	pprof                       bool
	logLevel, logFormat         string
	config                      string
	sharedSettings              []nodestatus.Setting   // the flags that must be the same on all nodes
	given                       func(flag string) bool // whether a setting was given as a flag, variable or YAML key
}

// devFlags adds the flags that dev and start share.
func (c *serverConfig) devFlags(f *pflag.FlagSet) {
	f.StringVar(&c.data, "data", "./holdfast-data", "data directory")
	f.StringVar(&c.grpc, "grpc", "127.0.0.1:7400", "address for SDKs and gRPC clients")
	f.StringVar(&c.http, "http", "127.0.0.1:7480", "address for REST, metrics and health")

	for _, t := range all.Types {
		if t.Options != nil {
			o := t.Options()
			o.AddFlags(f)
			c.types = append(c.types, o)
		}
	}

	f.Var(&c.trustedProxies, "trusted-proxies", "addresses or networks of the proxies whose X-Forwarded-For header is trusted")
	f.StringVar(&c.geoip, "geoip", "", "MaxMind database (.mmdb) with the countries of visitors, for rules and statistics")
	c.credentials.add(f)
	f.BoolVar(&c.auth, "auth", false, "require credentials on loopback addresses too; use it behind a proxy on this machine")
	f.Var(&c.anonymous, "anonymous", "grants for clients without a credential, such as read:cluster,read:flags:web/*")
	f.StringSliceVar(&c.hosts, "host", nil, "host names to accept in HTTP requests, besides localhost, IP addresses and --advertise")
	f.StringSliceVar(&c.origins, "ofrep-origins", nil, "origins of web pages that may evaluate feature flags (CORS), such as https://app.example.com; * for all")

	// These flags affect what a client may do, so they must be the same on all nodes.
	serve.MarkClusterWide(f, "oidc-issuer", "oidc-audience", "oidc-jwks", "oidc-grant", "oidc-claim", "oidc-person-claim", "oidc-client-id")
	serve.MarkClusterWide(f, "auth", "anonymous", "trusted-proxies", "ofrep-origins")
	f.IntVar(&c.shards, "shards", 2, "number of shards of a new cluster; they split as it grows")
	f.StringVar(&c.raftLog, "raft-log", "pebble", "storage of the Raft logs: pebble (one database for all shards) or boltdb (one file per shard)")
	f.Uint64Var(&c.trailingEntries, "trailing-entries", 4096, "applied entries to keep in each Raft log, so that a restarted node can catch up without a snapshot")
	f.Var(&c.memory, "memory", "memory for the caches of the node, such as 2GiB (default a quarter of the machine's or container's)")
	f.Var(&c.memoryShares, "memory-shares", "how the data types share the memory for rows, such as sessions=4,queues=2 (default 1 for each)")
	c.ring.add(f)
	f.StringVar(&c.sessionKeys, "session-keys", "", "file with the keys that encrypt session data, stored secrets and objects in the bucket; the same on all nodes; see holdfast session keys")
	c.tls.add(f, c.listeners())
	c.console.add(f)
	f.BoolVar(&c.pprof, "pprof", false, "serve profiles under /debug/pprof/ on the HTTP address")
	f.StringVar(&c.logLevel, "log-level", "warn", "lowest level to log: debug, info, warn or error")
	f.BoolVar(&c.flightRecorder, "flight-recorder", false, "keep a runtime trace of the last seconds in memory, for download from the console")
	f.StringVar(&c.logFormat, "log-format", "text", "log format: text or json")
	f.StringVar(&c.config, "config", "", "YAML file with any of these settings")
}

func (c *serverConfig) flags(f *pflag.FlagSet) {
	c.devFlags(f)
	f.Lookup("log-level").DefValue = "info"
	c.logLevel = "info"
	f.IntVar(&c.replicas, "replicas", 3, "voters per shard of a new cluster; change it later with holdfast cluster replicas")
	f.StringVar(&c.name, "name", "n1", "name of the node in commands and logs")
	f.StringVar(&c.peer, "peer", "127.0.0.1:7401", "address for Raft and other traffic between nodes")
	f.StringVar(&c.gossip, "gossip", "127.0.0.1:7402", "address for gossip between nodes")
	f.StringVar(&c.advertise, "advertise", "", "host name or IP address at which others reach this node, if it is not the one it listens on")
	f.BoolVar(&c.bootstrap, "bootstrap", false, "start a new cluster with this node")
	f.StringVar(&c.founder, "founder", "", "name of the node that starts a new cluster if all nodes of --join respond and none belongs to one; --join must list every node")
	f.StringVar(&c.peerAdvertise, "peer-advertise", "", "host name or IP address at which other nodes reach this node, if it differs from --advertise")
	f.StringSliceVar(&c.join, "join", nil, "gossip addresses of one or more members of the cluster to join")
	f.DurationVar(&c.checksumInterval, "checksum-interval", 5*time.Minute, "how often the replicas of a shard compare checksums of their state, if it has changed; 0 for never")
	f.DurationVar(&c.heartbeat, "heartbeat", time.Second, "how long a follower waits for its leader before it starts an election")
	serve.MarkClusterWide(f, "heartbeat")
	c.backup.Add(f)
	c.snapshotRate = 32 << 20
	f.Var(&c.snapshotRate, "snapshot-rate", "bytes per second for sending snapshots to new or outdated replicas, such as 32MiB; 0 for unlimited")
	f.BoolVar(&c.holdUpgrade, "hold-upgrade", false, "keep the cluster's feature level until holdfast cluster finalize, so that all nodes can run a new version and still be rolled back")
	f.StringVar(&c.zone, "zone", "", "failure domain of the node, such as a rack or data center; replicas are spread over zones")
	f.StringVar(&c.joinSecretFile, "join-secret-file", "", "file with the cluster's join secret; needed to join from another machine")
}

// load sets the flags that are missing on the command line, first from the environment, then from the configuration file.
func (c *serverConfig) load(cmd *cobra.Command, lookupEnv func(string) (string, bool)) error {
	flags := cmd.Flags()
	c.given = flags.Changed
	if c.given("tls") || c.given("tls-ca") {
		return cli.UsageErrorf("--tls and --tls-ca are for clients: a node needs --tls-dir, or --tls-cert and --tls-key")
	}

	sources := make(origins)
	sources.record(flags, "flag")

	// Once all sources are applied, record the final settings for diagnostics and for comparison with other nodes.
	defer func() {
		c.monitor = monitor.Options{History: true, Settings: sources.settings(cmd.LocalFlags())}
		for _, s := range c.monitor.Settings {
			if f := flags.Lookup(s.Name); serve.IsClusterWide(f) {
				c.sharedSettings = append(c.sharedSettings, nodestatus.Setting{Name: s.Name, Value: cmp.Or(canonical(f, s.Value), notSet)})
			}
		}
	}()

	var errs []error
	flags.VisitAll(func(f *pflag.Flag) {
		if f.Changed || f.Name == "help" {
			return
		}

		if v, ok := lookupEnv(envVarOf(f.Name)); ok {
			if err := flags.Set(f.Name, v); err != nil {
				errs = append(errs, fmt.Errorf("environment variable for --%s: %w", f.Name, err))
			}
		}
	})

	if err := errors.Join(errs...); err != nil {
		return &cli.ExitError{Code: cli.ExitUsage, Err: err}
	}

	sources.record(flags, "environment")
	c.ring.keyset, _ = lookupEnv(keysetVariable)
	c.sessionKeyset, _ = lookupEnv(envPrefix + "SESSION_KEYSET")
	if c.config == "" {
		return nil
	}

	text, err := os.ReadFile(c.config)
	if err != nil {
		return &cli.ExitError{Code: cli.ExitUsage, Err: fmt.Errorf("read --config: %w", err)}
	}

	if err := setFromYAML(flags, text); err != nil {
		return &cli.ExitError{Code: cli.ExitUsage, Err: fmt.Errorf("%s: %w", c.config, err)}
	}

	sources.record(flags, "file")
	return nil
}

// canonical normalizes shown, a flag's possibly redacted value, for comparison between nodes. Lists are sorted and deduplicated.
func canonical(f *pflag.Flag, shown string) string {
	var items []string
	switch list := f.Value.(type) {
	case pflag.SliceValue:
		items = list.GetSlice()
	case *grantList, *networks:
		items = strings.Split(list.String(), ",")
	}

	if strings.Join(items, ",") != shown { // not a list, or redacted
		return shown
	}
	return strings.Join(slices.Compact(slices.Sorted(slices.Values(items))), ",")
}

// setFromYAML sets flags from a flat YAML mapping; keys are flag names, with - or _.
func setFromYAML(flags *pflag.FlagSet, text []byte) error {
	var values map[string]any
	documents := yaml.NewDecoder(bytes.NewReader(text))
	if err := documents.Decode(&values); err != nil && !errors.Is(err, io.EOF) {
		return err
	}

	for {
		var more any
		if err := documents.Decode(&more); errors.Is(err, io.EOF) {
			break
		} else if err != nil || more != nil {
			return errors.New("the file has a second YAML document: remove the line with ---")
		}
	}

	var errs []error
	for key, value := range values {
		name := strings.ReplaceAll(key, "_", "-")
		f := flags.Lookup(name)
		if f == nil || name == "config" || name == "tls" || name == "tls-ca" {
			errs = append(errs, fmt.Errorf("unknown key %q", key))
			continue
		}

		if f.Changed || value == nil { // a key without a value has no effect
			continue
		}

		if list, ok := value.([]any); ok {
			parts := make([]string, len(list))
			for i, v := range list {
				parts[i] = fmt.Sprint(v)
			}
			value = strings.Join(parts, ",")
		}

		if err := flags.Set(name, fmt.Sprint(value)); err != nil {
			errs = append(errs, fmt.Errorf("key %q: %w", key, err))
		}
	}

	slices.SortFunc(errs, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	return errors.Join(errs...)
}

// logger returns the logger of the process.
func (c *serverConfig) logger(w io.Writer) (*slog.Logger, error) {
	var level slog.Level
	if err := level.UnmarshalText([]byte(c.logLevel)); err != nil {
		return nil, cli.UsageErrorf("--log-level %q: use debug, info, warn or error", c.logLevel)
	}

	opts := &slog.HandlerOptions{Level: level}
	switch c.logFormat {
	case "text":
		return slog.New(newUniqueKeys(slog.NewTextHandler(w, opts))), nil
	case "json":
		return slog.New(newUniqueKeys(slog.NewJSONHandler(w, opts))), nil
	}
	return nil, cli.UsageErrorf("--log-format %q: use text or json", c.logFormat)
}

// keys returns the keys that encrypt session data, or nil if there are none.
func (c *serverConfig) keys() (fieldcrypt.AEAD, error) {
	ring, err := c.sessionRing()
	if ring == nil {
		return nil, err
	}
	return ring.AEAD()
}

// notSet stands for an empty value in a nodestatus.Setting.
const notSet = "not set"

// keysSetting describes the session keys by their ids, for comparison between nodes. Each node must be able to decrypt what the
// others write, so a node accepts another's primary key if it has that key in its ring.
func (c *serverConfig) keysSetting() (nodestatus.Setting, error) {
	s := nodestatus.Setting{Name: "session-keys", Value: notSet}
	ring, err := c.sessionRing()
	if ring == nil {
		return s, err
	}

	s.Value = fmt.Sprint("key ", ring.Primary())
	s.Accepts = []string{notSet}
	for _, key := range ring.Keys() {
		s.Accepts = append(s.Accepts, fmt.Sprint("key ", key.ID))
	}
	return s, nil
}

func (c *serverConfig) sessionRing() (ring *keyring.Ring, err error) {
	switch {
	case c.sessionKeys != "":
		if ring, err = keyring.Read(c.sessionKeys); err != nil {
			return nil, cli.UsageErrorf("--session-keys: %w", err)
		}
	case c.sessionKeyset != "":
		if ring, err = keyring.Parse([]byte(c.sessionKeyset)); err != nil {
			return nil, cli.UsageErrorf("%sSESSION_KEYSET: %w", envPrefix, err)
		}
	}
	return ring, nil
}

// check returns an error for invalid settings.
func (c *serverConfig) check() error {
	if err := c.console.check(); err != nil {
		return err
	}
	if err := c.credentials.load(); err != nil {
		return err
	}

	switch {
	case strings.TrimSpace(c.name) == "":
		return cli.UsageErrorf("--name is empty: choose a name, for example n1")
	case c.data == "":
		return cli.UsageErrorf("--data is empty: choose a directory for the node's data")
	case c.bootstrap && len(c.join) > 0:
		return cli.UsageErrorf("--bootstrap starts a new cluster and --join joins an existing one: use only one of them")
	case c.founder != "" && len(c.join) < 2:
		return cli.UsageErrorf("--founder needs --join with the gossip addresses of all nodes, including this one; for a single node use --bootstrap")
	case c.founder != "" && !c.given("name"): // with the default name, every node could be the founder
		return cli.UsageErrorf("--founder needs --name, with a different name on each node")
	case c.shards < 1 || c.shards > catalog.MaxShards:
		return cli.UsageErrorf("--shards must be 1 to %d", catalog.MaxShards)
	case c.replicas < 1 || c.replicas > 9:
		return cli.UsageErrorf("--replicas must be 1 to 9")
	case c.raftLog != "pebble" && c.raftLog != "boltdb":
		return cli.UsageErrorf("--raft-log %q: use pebble or boltdb", c.raftLog)
	case c.trailingEntries < 1:
		return cli.UsageErrorf("--trailing-entries must be at least 1")
	case c.snapshotRate != 0 && c.snapshotRate < minSnapshotRate:
		return cli.UsageErrorf("--snapshot-rate must be 0 or at least 1MiB")
	case c.memory != 0 && c.memory < minMemory:
		return cli.UsageErrorf("--memory must be at least 64MiB")
	case c.checksumInterval != 0 && c.checksumInterval < minChecksumInterval:
		return cli.UsageErrorf("--checksum-interval must be 0 or at least %v", minChecksumInterval)
	case c.sessionKeys != "" && c.sessionKeyset != "":
		return cli.UsageErrorf("session keys are set by --session-keys and by %sSESSION_KEYSET: use one of them", envPrefix)
	case c.heartbeat < minHeartbeat || c.heartbeat > maxHeartbeat:
		return cli.UsageErrorf("--heartbeat must be %v to %v", minHeartbeat, maxHeartbeat)
	}

	for _, o := range c.types {
		if err := o.Check(); err != nil {
			return cli.UsageErrorf("%w", err)
		}
	}

	if err := c.checkAddresses(); err != nil {
		return err
	}
	return c.checkTLS()
}

// checkReachable returns an error if the node would advertise an address that clients or other nodes cannot dial.
func (c *serverConfig) checkReachable() error {
	for _, a := range []address{{"advertise", c.advertise}, {"peer-advertise", c.peerAdvertise}} {
		if _, _, err := net.SplitHostPort(a.addr); err == nil || (isWildcard(a.addr) && a.addr != "") {
			return cli.UsageErrorf("--%s %q: use a host name or an IP address, without a port", a.flag, a.addr)
		}
	}

	for _, a := range c.addresses() {
		if host, _, err := net.SplitHostPort(a.addr); err == nil && isWildcard(host) && c.advertise == "" {
			return cli.UsageErrorf("--%s %s listens on all interfaces: add --advertise HOST, the host name or IP address at which others reach this node", a.flag, a.addr)
		}
	}
	return nil
}

// isWildcard reports whether a listener on host accepts connections on all interfaces.
func isWildcard(host string) bool {
	ip := net.ParseIP(host)
	return host == "" || (ip != nil && ip.IsUnspecified())
}
