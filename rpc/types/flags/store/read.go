package store

import (
	"cmp"
	"context"
	"encoding/base64"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Item returns a flag, segment or settings item from the node's in-memory copy, or a NotFound error.
func (s *Store) Item(id ID, name eval.Name) (*pb.Item, error) {
	item := s.published(id).set.Get(name)
	if item == nil {
		return nil, notFound(id, name)
	}

	rows, done := s.view()
	defer done()
	return itemWithTimes(rows, id, item)
}

// itemWithTimes converts an item to its API form, including the timestamps and the actor from its stored version.
func itemWithTimes(rows *fsm.View, id ID, item *eval.Item) (*pb.Item, error) {
	v, err := flags.VersionAt(rows, id.String(), storedName(item.Name), item.Revision)
	if err != nil {
		return nil, err
	}

	result := itemWithoutTimes(item)
	result.CreatedAt = serve.Timestamp(fsm.Time(v.GetCreated()))
	result.UpdatedAt = serve.Timestamp(fsm.Time(v.GetUpdated()))
	result.UpdatedBy = v.GetActor()
	return result, nil
}

// Get returns a flag or segment.
func (s *Store) Get(ctx context.Context, req *pb.GetRequest, kind eval.Kind) (*pb.Item, error) {
	id, name, err := parseTarget(req, kind)
	if err != nil {
		return nil, err
	}

	if _, err := s.Current(ctx, id); err != nil {
		return nil, err
	}
	if req.AtRevision == 0 {
		return s.Item(id, name)
	}

	rows, done := s.view()
	defer done()

	v, err := flags.VersionAt(rows, id.String(), storedName(name), req.AtRevision)
	if err != nil {
		return nil, err
	}
	if v.GetDefinition() == "" {
		return nil, notInHistory(name, req.AtRevision)
	}
	return itemOf(name, v), nil
}

func notInHistory(name eval.Name, revision uint32) error {
	return fsm.Errorf(fsm.NotFound, "the history of %s %q has no definition at revision %d", name.Kind, name.Key, revision)
}

func itemOf(name eval.Name, v *pb.Version) *pb.Item {
	return &pb.Item{
		Kind: string(name.Kind), Key: name.Key, Definition: v.Definition, Revision: v.Revision, KilledVariant: v.KilledVariant,
		CreatedAt: serve.Timestamp(fsm.Time(v.Created)), UpdatedAt: serve.Timestamp(fsm.Time(v.Updated)), UpdatedBy: v.Actor,
	}
}

func pageToken(position string) string { return base64.RawURLEncoding.EncodeToString([]byte(position)) }

func parsePage(requestedSize uint32, token string) (size int, position string, err error) {
	text, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil {
		return 0, "", serve.ErrPageToken
	}
	size, err = serve.PageSize(requestedSize)
	return size, string(text), err
}

// List lists flags or segments, sorted by key.
func (s *Store) List(ctx context.Context, req *pb.ListRequest, kind eval.Kind) (*pb.ListResponse, error) {
	id, idErr := ParseID(req.Project, req.Env)
	size, after, pageErr := parsePage(req.PageSize, req.PageToken)
	matches, filterErr := filter(req, kind)
	if err := cmp.Or(idErr, pageErr, filterErr); err != nil {
		return nil, err
	}

	set, err := s.Current(ctx, id)
	if err != nil {
		return nil, err
	}

	resp := &pb.ListResponse{Revision: set.Revision()}
	if req.Text == "" && req.Owner == "" && req.State == "" && req.Segment == "" {
		resp.Total = new(uint32(set.Len(kind)))
	}

	rows, done := s.view()
	defer done()

	bytes := 0
	for item := range set.All(kind, after) {
		if !matches(item) {
			continue
		}

		bytes += len(item.JSON)
		pageFull := len(resp.Items) == size || (bytes > serve.MaxPageBytes && len(resp.Items) > 0)
		if pageFull {
			resp.NextPageToken = pageToken(resp.Items[len(resp.Items)-1].Key)
			break
		}

		shown, err := itemWithTimes(rows, id, item)
		if err != nil {
			return nil, err
		}
		resp.Items = append(resp.Items, shown)
	}

	return resp, nil
}

// filter returns a predicate for the items that match all filters of a list request.
func filter(req *pb.ListRequest, kind eval.Kind) (func(*eval.Item) bool, error) {
	text := strings.ToLower(req.Text)
	state := strings.ToLower(req.State)
	if state != "" && (kind != eval.Flag || !slices.Contains([]string{"enabled", "disabled", "killed"}, state)) {
		return nil, serve.Invalidf("state %.40q: flags are enabled, disabled or killed, and segments have no state", req.State)
	}

	return func(i *eval.Item) bool {
		switch {
		case state != "" && state != stateOf(i):
			return false
		case req.Owner != "" && !slices.Contains(i.Owners(), req.Owner):
			return false
		case req.Segment != "" && !slices.Contains(i.Uses(), eval.Name{Kind: eval.Segment, Key: req.Segment}):
			return false
		}
		return strings.Contains(strings.ToLower(i.Key), text) || strings.Contains(strings.ToLower(i.Description()), text)
	}, cmp.Or(serve.CheckText("text", req.Text), serve.CheckText("owner", req.Owner))
}

func stateOf(flag *eval.Item) string {
	switch {
	case flag.Killed != "":
		return "killed"
	case flag.Enabled():
		return "enabled"
	}
	return "disabled"
}

// ListSets lists flag sets, sorted by project and environment.
func (s *Store) ListSets(ctx context.Context, req *pb.ListSetsRequest) (*pb.ListSetsResponse, error) {
	size, after, err := parsePage(req.PageSize, req.PageToken)
	if err == nil && req.Project != "" {
		err = checkName("project", req.Project)
	}

	if err := cmp.Or(err, serve.CheckText("text", req.Text)); err != nil {
		return nil, err
	}
	if _, err := s.catchUp(ctx, &pb.HeadQuery{}); err != nil {
		return nil, err
	}
	return s.listSets(ctx, req.Project, strings.ToLower(req.Text), idOf(after), size), nil
}

// containsText reports whether the name of a set or the key of one of its flags or segments contains text, ignoring case. text must be
// in lower case.
func (s *Store) containsText(id ID, text string) bool {
	if strings.Contains(strings.ToLower(id.String()), text) {
		return true
	}

	for item := range s.published(id).set.Items(eval.Flag, eval.Segment) {
		if strings.Contains(strings.ToLower(item.Key), text) {
			return true
		}
	}
	return false
}

// listSets returns a page of the non-empty sets that the client may read and that match project and text.
func (s *Store) listSets(ctx context.Context, project, text string, after ID, size int) *pb.ListSetsResponse {
	own := tenant.From(ctx, access.Read, access.Flags)
	ids := slices.DeleteFunc(s.IDs(), func(id ID) bool {
		return (project != "" && id.Project != project) || !own.Has(id.String()) || countItems(s.published(id).set) == 0 || !s.containsText(id, text)
	})

	resp := &pb.ListSetsResponse{Total: uint32(len(ids))}
	ids = slices.DeleteFunc(ids, func(id ID) bool { return id.compare(after) <= 0 })
	if len(ids) > size {
		ids = ids[:size]
		resp.NextPageToken = pageToken(ids[size-1].String())
	}

	for _, id := range ids {
		set := s.published(id).set
		resp.Sets = append(resp.Sets, &pb.FlagSet{
			Project: id.Project, Env: id.Env, Revision: set.Revision(), Split: splitOf(set),
			Flags: uint32(set.Len(eval.Flag)), Segments: uint32(set.Len(eval.Segment)),
		})
	}
	return resp
}

// Export returns a whole flag set as one JSON document.
func (s *Store) Export(ctx context.Context, req *pb.ExportRequest) (*pb.ExportResponse, error) {
	id, err := ParseID(req.Project, req.Env)
	if err != nil {
		return nil, err
	}

	set, err := s.Current(ctx, id)
	if err != nil {
		return nil, err
	}

	if err := budget.FromContext(ctx).Reserve(ctx, definitionBytes(set)); err != nil {
		return nil, err
	}
	if !req.Flagd {
		return &pb.ExportResponse{Document: string(set.Document()), Revision: set.Revision()}, nil
	}

	document, leftOut := set.Flagd()
	return &pb.ExportResponse{Document: string(document), Revision: set.Revision(), LeftOut: leftOut}, nil
}
