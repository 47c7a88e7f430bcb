package suggest

import (
	"context"
	"fmt"
	"iter"
	"math"
	"time"

	"google.golang.org/grpc"

	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Service manages the autocomplete indexes of a cluster. It is safe for concurrent use.
type Service struct{ api suggestpb.SuggestClient }

// New is used by package client. Applications call client.Client.Suggest instead.
func New(cc grpc.ClientConnInterface) *Service {
	return &Service{api: suggestpb.NewSuggestClient(conn.Of(cc).Retrying())}
}

// Index is a handle for the phrases, rules and users of one index. If the index does not exist, its methods return a
// client.ErrNotFound. It is safe for concurrent use.
type Index struct {
	api  suggestpb.SuggestClient
	name string
}

// Index returns the handle for an index, without calling the cluster. [Service.ConfigureIndex] creates the index.
func (s *Service) Index(name string) *Index { return &Index{api: s.api, name: name} }

// IndexConfig holds the settings of an index. In [Service.ConfigureIndex], a field that has its zero value keeps the current setting, or
// selects the default for a new index.
type IndexConfig struct {
	// Language is a tag such as de or de-AT. The default is en.
	Language string
	// Public lets unauthenticated clients get suggestions, from any origin (CORS). The default is false.
	Public *bool
	// MinUsers is how many users must search for a new phrase within 30 days before others see it, 1 to 1,000. The default is 20.
	MinUsers int
	// MaxStale is how long a node may serve its copy of the index without confirming that it is current, from a second to a day.
	// The default is 10 seconds.
	MaxStale time.Duration
	// Profiles are up to eight ranking profiles. Changing them starts a new experiment. Queries without a user get the first one.
	// An empty slice that is not nil restores the default, a single profile.
	Profiles []Profile
	// SearchURL is the URL of your site's results page, with {searchTerms} in place of the query. OpenSearch requires it. The empty
	// string removes it.
	SearchURL *string
	// QuotaBytes is the storage quota for phrases and users. 0 means no limit. The default is 20 GiB.
	QuotaBytes *int64
}

// Profile holds the ranking weights for a fraction of the users. Its numbers are 1 by default.
type Profile struct {
	Name string
	// Share is the profile's share of the users, relative to the other profiles.
	Share *float64
	// Trending is the weight of recent searches by all users, 0 to 10. 0 switches the signal off.
	Trending *float64
	// Personal is the weight of the user's own searches and categories, 0 to 10. 0 switches the signal off.
	Personal *float64
}

// IndexInfo describes an existing index.
type IndexInfo struct {
	Name string
	IndexConfig
	// Revision changes with every ConfigureIndex. Pass it as IfRevision to detect concurrent changes.
	Revision uint32
}

func (config IndexConfig) toProto(name string) (*suggestpb.SuggestIndex, error) {
	if err := checkUint32("MinUsers", config.MinUsers); err != nil {
		return nil, err
	}

	req := &suggestpb.SuggestIndex{Index: name, Public: config.Public, SearchUrl: config.SearchURL, QuotaBytes: config.QuotaBytes}
	if config.Language != "" {
		req.Language = new(config.Language)
	}
	if config.MinUsers != 0 {
		req.MinUsers = new(uint32(config.MinUsers))
	}
	if config.MaxStale != 0 {
		req.MaxStale = new(conn.FloatSeconds(config.MaxStale))
	}

	for _, p := range config.Profiles {
		req.Profiles = append(req.Profiles, &suggestpb.SuggestProfile{Name: p.Name, Share: p.Share, Trending: p.Trending, Personal: p.Personal})
	}
	if config.Profiles != nil && len(config.Profiles) == 0 {
		req.Clear = []string{"profiles"}
	}
	return req, nil
}

func indexFromProto(x *suggestpb.SuggestIndex) *IndexInfo {
	config := IndexConfig{
		Language:   x.GetLanguage(),
		Public:     x.Public,
		MinUsers:   int(x.GetMinUsers()),
		MaxStale:   conn.Seconds(x.GetMaxStale()),
		SearchURL:  x.SearchUrl,
		QuotaBytes: x.QuotaBytes,
	}
	for _, p := range x.Profiles {
		config.Profiles = append(config.Profiles, Profile{Name: p.Name, Share: p.Share, Trending: p.Trending, Personal: p.Personal})
	}
	return &IndexInfo{Name: x.Index, IndexConfig: config, Revision: x.GetRevision()}
}

// ConfigureIndexOptions are the options of [Service.ConfigureIndex].
type ConfigureIndexOptions struct {
	// IfRevision makes the call fail with a client.ErrConflict unless the index has this revision. 0 means that it must not exist.
	IfRevision *uint32
}

// ConfigureIndex creates an index, or changes the settings that config gives. It keeps the phrases, rules and users of an existing index.
func (s *Service) ConfigureIndex(ctx context.Context, name string, config IndexConfig, opts *ConfigureIndexOptions) (*IndexInfo, error) {
	req, err := config.toProto(name)
	if err != nil {
		return nil, err
	}
	req.Revision = orZero(opts).IfRevision

	resp, err := s.api.PutIndex(ctx, req)
	if err != nil {
		return nil, err
	}
	return indexFromProto(resp), nil
}

// GetIndex returns the settings of an index. If there is no such index, the error is a client.ErrNotFound.
func (s *Service) GetIndex(ctx context.Context, name string) (*IndexInfo, error) {
	resp, err := s.api.GetIndex(ctx, &suggestpb.SuggestIndexRequest{Index: name})
	if err != nil {
		return nil, err
	}
	return indexFromProto(resp), nil
}

// ListIndexes iterates over the indexes that the client may read, sorted by name.
func (s *Service) ListIndexes(ctx context.Context) iter.Seq2[*IndexInfo, error] {
	all := conn.Pages("", func(token string) ([]*suggestpb.SuggestIndex, string, error) {
		resp, err := s.api.ListIndexes(ctx, &suggestpb.ListSuggestIndexesRequest{PageToken: token})
		return resp.GetIndexes(), resp.GetNextPageToken(), err
	})
	return conn.Convert(all, indexFromProto)
}

// DeleteIndexOptions are the options of [Service.DeleteIndex].
type DeleteIndexOptions struct {
	// IfRevision makes the call fail with a client.ErrConflict unless the index has this revision.
	IfRevision *uint32
}

// DeleteIndex deletes an index with its phrases, rules and users. If there is no such index, the error is a client.ErrNotFound.
// A deletion that was interrupted continues when you call DeleteIndex again.
func (s *Service) DeleteIndex(ctx context.Context, name string, opts *DeleteIndexOptions) error {
	_, err := s.api.DeleteIndex(ctx, &suggestpb.DeleteSuggestIndexRequest{Index: name, Revision: orZero(opts).IfRevision})
	return err
}

// checkUint32 rejects a number that would wrap around in a uint32 field of a request.
func checkUint32(name string, n int) error {
	if !fitsUint32(n) {
		return fmt.Errorf("%w: %s is %d, which is out of range", conn.ErrInvalid, name, n)
	}
	return nil
}

func fitsUint32(n int) bool { return n >= 0 && int64(n) <= math.MaxUint32 }

// orZero returns *p, or the zero value if p is nil.
func orZero[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}
