// Package client is the Go SDK of Holdfast. Create one [Client] per process, and get the API of each data type from it:
//
//	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
//	if err != nil { … }
//	defer c.Close()
//
//	d, err := c.Limits().Check(ctx, limits.Request{Client: "alice"})
//
// For development, the command "holdfast dev" runs a node at that address, which needs no credentials.
//
// # Packages
//
// Each data type has a package, whose Service a method of [Client] returns:
//
//   - [limits]: rate limits, with middleware in limits/httplimit and limits/grpclimit
//   - [sessions]: logins, with middleware in sessions/httpsession, and stores in sessions/scsstore and sessions/gorillastore
//   - [links]: short links
//   - [flags]: feature flags, with an OpenFeature provider in flags/provider and a test double in flags/flagstest
//   - [queues]: background tasks, workers, schedules and workflows
//   - [counters]: atomic counters
//   - [kv]: key-value entries, which Redis clients can use too
//   - [notifications]: push, e-mail, SMS and inboxes
//   - [files]: uploads and downloads
//   - [activity]: product analytics
//   - [metrics]: time series
//   - [suggest]: autocomplete
//
// For administration, there are [keys], [users], [audit], [approvals] and [github.com/holdfastdb/holdfast/client/admin/backup].
// Package [github.com/holdfastdb/holdfast/client/otelholdfast] adds tracing, and
// [github.com/holdfastdb/holdfast/client/clientip] finds the address of an HTTP client behind proxies.
//
// To test your service, start a cluster inside the test with [github.com/holdfastdb/holdfast/client/holdfasttest].
//
// # Conventions
//
// A call takes a context, its required arguments, and a pointer to its options, which may be nil. A verb means the same in every package:
//
//   - Get reads an item, Update changes the given fields, and Delete removes it. A missing item is an [ErrNotFound], unless the
//     method says otherwise.
//   - Create adds an item. If its name is taken, the error is an [ErrConflict].
//   - Put creates or replaces an item. Configure creates it or changes the given settings, and keeps the others.
//   - List returns an iterator that fetches pages as it goes. [Collect] turns it into a slice.
//
// # Errors
//
// Test an error with errors.Is and a variable such as [ErrNotFound], or get its reason from an [Error] with errors.As. An expected
// negative result, such as a denied rate-limit check, is not an error.
//
// # Retries
//
// The client retries an operation until it has a result or Config.Timeout has passed. The cluster deduplicates retries, so no
// operation takes effect twice. If the client cannot find out whether an operation took effect, the error is an ErrOutcomeUnknown.
// If a call is slow and its node fails a health check, the client hedges the call by also sending it to another node.
//
// # Performance
//
// The client sends operations directly to the leader of their shard, or through another node if it cannot reach the leader; see
// Config.NoDiscovery. Concurrent operations for the same shard are batched into one message, so it is efficient to call the client from
// many goroutines.
package client

import (
	"context"
	"crypto/tls"
	"iter"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/client/admin/approvals"
	"github.com/holdfastdb/holdfast/client/admin/audit"
	"github.com/holdfastdb/holdfast/client/admin/keys"
	"github.com/holdfastdb/holdfast/client/admin/users"
	"github.com/holdfastdb/holdfast/client/counters"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/kv"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/client/metrics"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Config configures a Client. Only Addrs is required.
type Config struct {
	// Addrs are the gRPC addresses of one or more nodes. The client discovers the other nodes. Even when it is idle, it watches
	// one node for membership and address changes. It also refreshes its list of nodes every 15 to 19 seconds. It sends
	// operations straight to their shard's leader. If it cannot reach a leader, it notices within about two seconds and sends them
	// through another node or one of these addresses, until the leader responds again.
	//
	// The client sticks to the first cluster that it reaches. It switches to a different cluster at these addresses only if no
	// node of the original cluster responds and the client has never seen both clusters running at the same time.
	Addrs []string
	// NoDiscovery makes the client connect only to Addrs and HTTPURLs, and never to the addresses that the nodes advertise. Set it
	// behind a TCP load balancer, kubectl port-forward or a published container port. The node at the other end relays operations to
	// their leaders, with the same guarantees. Uploads and downloads then fail with ErrInvalid unless HTTPURLs is set.
	NoDiscovery bool
	// HTTPURLs are the base URLs for uploading and downloading files, such as https://holdfast.example.com. By default, the client
	// uses the HTTP ports that the nodes advertise, with TLS if its gRPC connections have it. Creds does not apply to HTTP connections.
	HTTPURLs []string
	// Timeout bounds an operation, retries included, unless the context ends earlier. The default is 10 seconds, the
	// maximum 60.
	Timeout time.Duration
	// DialTimeout is how long Dial waits for a node to respond, unless the context ends earlier. 0 means the context's deadline,
	// or 10 seconds if it has none. A negative value means no limit, for programs that may start before their cluster.
	DialTimeout time.Duration
	// AllowOffline lets Dial succeed even if no node has responded within DialTimeout, and changes the default DialTimeout to one
	// second. The client keeps trying to connect in the background. Until a node responds, flags come from flags.SetOptions.File, and
	// operations fail with ErrUnavailable.
	AllowOffline bool
	// APIKey is the key with which the client authenticates.
	APIKey string
	// Token replaces APIKey for credentials that change. It returns the current API key or JWT; see TokenFile. It is called
	// concurrently, for each gRPC call and each new stream, so it should cache. Its errors are retried like network errors.
	Token func(context.Context) (string, error)
	// AllowPlaintextKey allows sending the key or token without TLS to addresses other than loopback.
	AllowPlaintextKey bool
	// TLS turns on TLS. An empty configuration trusts the CAs of the system.
	TLS *tls.Config
	// TLSFiles also turns on TLS. Its files take precedence over the certificates in TLS.
	TLSFiles TLSFiles
	// Creds replaces TLS and TLSFiles. Without any of the three, connections are plain text.
	Creds credentials.TransportCredentials
	// SessionCache is the maximum size in bytes of the cache for sessions.ValidateOptions.MaxStale. The default is 64 MiB.
	SessionCache int
	// Dial opens a connection to a node. If it is nil, the client uses TCP.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// Tracer, if not nil, creates a span for each call and propagates the trace context to the cluster and to enqueued tasks.
	Tracer Tracer
	// OnWarning is called when an operation succeeds but probably will not do what the caller expects. It runs before the
	// operation returns, receives the operation's context, and may be called concurrently. By default, warnings are logged to
	// slog.Default().
	OnWarning func(ctx context.Context, warning string)
}

// Tracer connects a client to a library for distributed tracing. Package otelholdfast has one for OpenTelemetry.
// It must be safe for concurrent use.
type Tracer interface {
	// Start starts the span of a call to the cluster. The client calls end once, with the error of the call.
	Start(ctx context.Context, name string) (_ context.Context, end func(error))
	// Traceparent returns the context's span as a W3C Trace Context traceparent, or "" if there is none.
	Traceparent(ctx context.Context) string
}

// Collect returns all items of a list, or the first error.
//
//	policies, err := client.Collect(c.Limits().ListPolicies(ctx))
func Collect[T any](list iter.Seq2[T, error]) ([]T, error) {
	var items []T
	for item, err := range list {
		if err != nil {
			return nil, err
		}
		items = append(items, item)
	}
	return items, nil
}

// Client is a connection to a cluster. It is safe for concurrent use. Create one Client per process and close it on shutdown.
type Client struct {
	conn     *conn.Conn
	limits   *limits.Service
	sessions *sessions.Service
	flags    *flags.Service
}

// Dial connects to a cluster and waits until a node responds. If no node responds within Config.DialTimeout, the error is an
// ErrUnavailable that lists the error of every address. If a node rejects the credential, Dial returns an ErrUnauthenticated at
// once, even with AllowOffline.
func Dial(ctx context.Context, config Config) (*Client, error) {
	c, err := conn.Dial(ctx, conn.Config{
		Addrs: config.Addrs, Timeout: config.Timeout, DialTimeout: config.DialTimeout, AllowOffline: config.AllowOffline,
		APIKey: config.APIKey, Token: config.Token, AllowPlaintextKey: config.AllowPlaintextKey,
		Creds: config.Creds, Dial: config.Dial, TLS: config.TLS, TLSFiles: conn.TLSFiles(config.TLSFiles),
		Tracer: config.Tracer, OnWarning: config.OnWarning, HTTPURLs: config.HTTPURLs, NoDiscovery: config.NoDiscovery,
	})
	if err != nil {
		return nil, err
	}

	return &Client{
		conn:     c,
		limits:   limits.New(c),
		sessions: sessions.New(c, &sessions.Options{CacheBytes: config.SessionCache}),
		flags:    flags.New(c),
	}, nil
}

// Limits returns the API of rate limits.
func (c *Client) Limits() *limits.Service { return c.limits }

// Sessions returns the API of sessions.
func (c *Client) Sessions() *sessions.Service { return c.sessions }

// Links returns the API of short links.
func (c *Client) Links() *links.Service { return links.New(c.conn) }

// Queues returns the API of task queues.
func (c *Client) Queues() *queues.Service { return queues.New(c.conn) }

// Counters returns the API of counters.
func (c *Client) Counters() *counters.Service { return counters.New(c.conn) }

// KV returns the API of key-value entries, for database 0.
func (c *Client) KV() *kv.Service { return kv.New(c.conn) }

// Notifications returns the API of notifications.
func (c *Client) Notifications() *notifications.Service { return notifications.New(c.conn) }

// Files returns the API of file uploads.
func (c *Client) Files() *files.Service { return files.New(c.conn) }

// Activity returns the API of activity events.
func (c *Client) Activity() *activity.Service { return activity.New(c.conn) }

// Metrics returns the API of time series.
func (c *Client) Metrics() *metrics.Service { return metrics.New(c.conn) }

// Suggest returns the API of autocomplete.
func (c *Client) Suggest() *suggest.Service { return suggest.New(c.conn) }

// Users returns the API that counts, exports and erases the data of a user in all data types.
func (c *Client) Users() *users.Service { return users.New(c.conn) }

// Keys returns the API that manages API keys.
func (c *Client) Keys() *keys.Service { return keys.New(c.conn) }

// Flags returns the API of feature flags.
func (c *Client) Flags() *flags.Service { return c.flags }

// Audit returns the API of the audit log.
func (c *Client) Audit() *audit.Service { return audit.New(c.conn) }

// Approvals returns the API for protecting flags and policies, and for approving changes to them.
func (c *Client) Approvals() *approvals.Service { return approvals.New(c.conn) }

// Conn returns a connection for gRPC calls that have no method in the SDK. Use it with the generated clients below
// api/pb. Calls go to any node that can be reached, and are not retried once they have been sent.
func (c *Client) Conn() grpc.ClientConnInterface { return c.conn }

// Close gives unused leased rate-limit tokens back to the cluster, reports flag usage and closes all connections. Pending operations
// fail.
func (c *Client) Close() error { return c.conn.Close() }
