// Package kv stores binary values under binary keys, with an optional expiry. Get a [Service] from client.Client.KV.
//
//	_, err := c.KV().Set(ctx, "cart:alice", cart, &kv.SetOptions{TTL: 24 * time.Hour})
//
//	entry, err := c.KV().Get(ctx, "cart:alice")
//	if errors.Is(err, client.ErrNotFound) {
//		// the cart has expired
//	}
//
// Redis clients see the same entries under the same keys. A key is any string of up to 1 KiB, and needs no escaping. A value has up to
// 192 KiB. Nothing is evicted: once the entries have reached their quota, a write that adds bytes fails with client.ErrExhausted.
//
// Every change takes effect exactly once, even if the SDK retries it, and a read sees all changes that were acknowledged before it.
package kv

import (
	"context"
	"fmt"
	"iter"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Entry is a key with its value.
type Entry struct {
	Key   string
	Value []byte
	// ExpiresAt is zero if the entry does not expire.
	ExpiresAt time.Time
}

// Change is the result of [Service.Set].
type Change struct {
	// Applied is false if a condition was not met, in which case the entry is unchanged.
	Applied bool
	// ExpiresAt is the expiry after the call. It is zero if there is no entry, or if it does not expire.
	ExpiresAt time.Time
}

// SetOptions are the optional arguments of [Service.Set]. Use at most one of TTL, ExpiresAt and KeepTTL, and at most one condition.
type SetOptions struct {
	// TTL is the time until the entry expires. By default, it does not expire, even if it had an expiry before.
	TTL time.Duration
	// ExpiresAt is when the entry expires. A time in the past deletes it.
	ExpiresAt time.Time
	// KeepTTL keeps the expiry of the entry that is replaced.
	KeepTTL bool

	// IfAbsent sets the entry only if there is none, and IfPresent only if there is one.
	IfAbsent, IfPresent bool
	// IfValue makes the call a compare-and-swap: it sets the entry only if it exists and has this value.
	IfValue *[]byte
}

// DeleteOptions are the optional arguments of [Service.Delete].
type DeleteOptions struct {
	// IfValue deletes the entry only if it has this value.
	IfValue *[]byte
}

// ListOptions are the optional arguments of [Service.List].
type ListOptions struct {
	// Prefix selects the entries whose keys begin with it.
	Prefix string
}

// Service reads and changes the entries of one database. It is safe for concurrent use.
type Service struct {
	c        *conn.Conn
	database int
}

// New returns the service of database 0 for the result of client.Client.Conn. Applications call client.Client.KV instead.
func New(cc grpc.ClientConnInterface) *Service { return &Service{c: conn.Of(cc)} }

// Database returns the service of another database, like SELECT in Redis. It does not call the cluster. If number is not between
// 0 and 15, calls for entries fail with client.ErrInvalid.
func (s *Service) Database(number int) *Service { return &Service{c: s.c, database: number} }

func op(number uint32) conn.Op { return conn.Op{Type: pb.TypeID, Number: number} }

// spell returns a key of the service's database as the API writes it.
func (s *Service) spell(key string) string { return pb.FormatKey(s.database, key) }

// Get returns an entry. If it does not exist or has expired, the error is a client.ErrNotFound.
func (s *Service) Get(ctx context.Context, key string) (*Entry, error) {
	resp, err := conn.Do[pb.Entry](ctx, s.c, op(pb.OpGet), &pb.GetRequest{Key: s.spell(key)})
	if err != nil {
		return nil, err
	}
	return &Entry{Key: key, Value: resp.Bytes(), ExpiresAt: conn.TimeOf(resp.ExpiresAt)}, nil
}

// Set creates or replaces an entry, including its expiry. A condition that is not met is not an error; see Change.Applied.
func (s *Service) Set(ctx context.Context, key string, value []byte, opts *SetOptions) (Change, error) {
	if opts == nil {
		opts = &SetOptions{}
	}

	req := &pb.SetRequest{
		Key: s.spell(key), BinaryValue: optionalBytes(&value),
		Ttl: conn.FloatSeconds(opts.TTL), ExpiresAt: conn.Timestamp(opts.ExpiresAt), KeepTtl: opts.KeepTTL,
		IfAbsent: opts.IfAbsent, IfPresent: opts.IfPresent, IfBinaryValue: optionalBytes(opts.IfValue),
	}

	resp, err := conn.Do[pb.WriteResponse](ctx, s.c, op(pb.OpSet), req)
	if err != nil {
		return Change{}, err
	}
	return Change{Applied: resp.Applied, ExpiresAt: conn.TimeOf(resp.ExpiresAt)}, nil
}

// optionalBytes converts a value for an optional protobuf field, in which nil means absent rather than empty.
func optionalBytes(value *[]byte) []byte {
	switch {
	case value == nil:
		return nil
	case *value == nil:
		return []byte{}
	}
	return *value
}

// Delete removes an entry. If it does not exist, has expired or does not match IfValue, the error is a client.ErrNotFound.
func (s *Service) Delete(ctx context.Context, key string, opts *DeleteOptions) error {
	req := &pb.DeleteRequest{Key: s.spell(key)}
	if opts != nil {
		req.IfBinaryValue = optionalBytes(opts.IfValue)
	}

	resp, err := conn.Do[pb.DeleteResponse](ctx, s.c, op(pb.OpDelete), req)
	if err != nil {
		return err
	}

	if !resp.Deleted {
		return fmt.Errorf("%w: there is no such entry", conn.ErrNotFound)
	}
	return nil
}

// Increment adds delta, which may be negative, to a value that is a decimal integer, and returns the sum. A missing entry counts as
// 0, and an existing one keeps its expiry. If the value or the sum is not an int64, nothing changes and the error is a
// client.ErrConflict.
func (s *Service) Increment(ctx context.Context, key string, delta int64) (int64, error) {
	resp, err := conn.Do[pb.IncrementResponse](ctx, s.c, op(pb.OpIncrement), &pb.IncrementRequest{Key: s.spell(key), Delta: &delta})
	if err != nil {
		return 0, err
	}
	return resp.Value, nil
}

// Expire makes an entry expire after ttl, which must be positive. If there is no entry, the error is a client.ErrNotFound.
func (s *Service) Expire(ctx context.Context, key string, ttl time.Duration) error {
	return s.expire(ctx, &pb.ExpireRequest{Key: s.spell(key), Ttl: conn.FloatSeconds(ttl)})
}

// ExpireAt is like Expire with an absolute time. A time in the past deletes the entry, but the zero time is a client.ErrInvalid.
func (s *Service) ExpireAt(ctx context.Context, key string, at time.Time) error {
	return s.expire(ctx, &pb.ExpireRequest{Key: s.spell(key), ExpiresAt: conn.Timestamp(at)})
}

// Persist removes the expiry of an entry, if it has one. If there is no entry, the error is a client.ErrNotFound.
func (s *Service) Persist(ctx context.Context, key string) error {
	return s.expire(ctx, &pb.ExpireRequest{Key: s.spell(key), Persist: true})
}

func (s *Service) expire(ctx context.Context, req *pb.ExpireRequest) error {
	resp, err := conn.Do[pb.WriteResponse](ctx, s.c, op(pb.OpExpire), req)
	if err != nil {
		return err
	}

	if !resp.Applied {
		return fmt.Errorf("%w: there is no such entry", conn.ErrNotFound)
	}
	return nil
}

// List yields the entries of the database, ordered by their keys as [pb.FormatKey] spells them. It reads one page at a time, so the
// result is not a consistent snapshot. In database 0, a list without a prefix also reads and skips the entries of other databases.
func (s *Service) List(ctx context.Context, opts *ListOptions) iter.Seq2[*Entry, error] {
	var prefix string
	if opts != nil {
		prefix = opts.Prefix
	}

	return conn.Pages("", func(token string) (entries []*Entry, next string, _ error) {
		if _, _, err := pb.ParseKey(s.spell(prefix)); err != nil {
			return nil, "", fmt.Errorf("%w: %w", conn.ErrInvalid, err)
		}

		req := &pb.ListRequest{Prefix: s.spellPrefix(prefix), PageSize: 1000, PageToken: token}
		resp, err := pb.NewKVClient(s.c.Retrying()).List(ctx, req)
		if err != nil {
			return nil, "", err
		}

		for _, e := range resp.Entries {
			database, key, err := pb.ParseKey(e.Key)
			if err != nil {
				return nil, "", fmt.Errorf("%w: decode a listed key: %w", conn.ErrInternal, err)
			}
			if database == s.database && strings.HasPrefix(key, prefix) {
				entries = append(entries, &Entry{Key: key, Value: e.Bytes(), ExpiresAt: conn.TimeOf(e.ExpiresAt)})
			}
		}
		return entries, resp.NextPageToken, nil
	})
}

// spellPrefix returns a text with which the spelling of every key with the given prefix begins. It may match other keys too.
func (s *Service) spellPrefix(prefix string) string {
	// Whether the bytes of an incomplete character are escaped depends on the rest of the key.
	for i := max(len(prefix)-utf8.UTFMax, 0); i < len(prefix); i++ {
		if !utf8.FullRuneInString(prefix[i:]) {
			prefix = prefix[:i]
		}
	}

	// These three keys are spelled with "@0/", unlike the longer keys that begin with them.
	if s.database == 0 && (prefix == "" || prefix == "." || prefix == "..") {
		return ""
	}
	return s.spell(prefix)
}

// GetUsage returns the number and size of the entries of all databases, and their quota, as a [pb.Usage].
func (s *Service) GetUsage(ctx context.Context) (*pb.Usage, error) {
	return pb.NewKVClient(s.c.Retrying()).GetUsage(ctx, &pb.GetUsageRequest{})
}

// PutQuota sets how many bytes the entries of all databases may use together. 0 means no limit.
func (s *Service) PutQuota(ctx context.Context, bytes int64) error {
	_, err := pb.NewKVClient(s.c.Retrying()).SetQuota(ctx, &pb.SetQuotaRequest{QuotaBytes: &bytes})
	return err
}
