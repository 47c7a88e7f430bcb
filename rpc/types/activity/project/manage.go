package project

import (
	"cmp"
	"context"
	"crypto/rand"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/rpc/quota"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

const (
	defaultPartitions, maxPartitions = 4, 256
	defaultRetention, maxRetention   = 365, 36_500 // days
	defaultRate, maxRate             = 200_000, 100_000_000
	maxName, maxDropped              = 128, 100
)

func checkName(name string) error {
	if strings.Contains(name, "*") {
		return serve.Invalidf("project must not contain *")
	}
	return check.Name("project", name, maxName)
}

func checkSettings(req *pb.ActivityProject) error {
	var c check.Fields
	c.Add(checkName(req.Project))
	c.Between("partitions", float64(cmp.Or(req.Partitions, defaultPartitions)), 1, maxPartitions)
	c.Between("retention_days", float64(req.GetRetentionDays()), 0, maxRetention)
	c.Between("events_per_second", float64(cmp.Or(req.EventsPerSecond, defaultRate)), 1, maxRate)
	c.AtMost("drop_properties", len(req.DropProperties), maxDropped, "entries")

	for _, name := range req.DropProperties {
		c.Add(check.Name("an entry of drop_properties", name, maxName))
	}

	if req.DropNoProperties && len(req.DropProperties) > 0 {
		c.Failf("drop_no_properties contradicts drop_properties: remove one of them")
	}
	return c.Err
}

func randomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.Read(b) // never fails
	return b
}

// Put implements PutProject.
func (s *Set) Put(ctx context.Context, req *pb.ActivityProject) (*pb.ActivityProject, error) {
	if err := cmp.Or(checkSettings(req), quota.Check(s.node, req.QuotaBytes)); err != nil {
		return nil, err
	}

	// Clients that create the same project concurrently must all get the same write key.
	stored, err := s.settings.Update(ctx, req.Project, func(old *pb.StoredActivityProject) (*pb.StoredActivityProject, error) {
		return s.applyRequest(ctx, req, old)
	})
	return stored.GetProject(), err
}

// applyRequest returns the project that results from applying a request to old, which is nil for a new project.
func (s *Set) applyRequest(ctx context.Context, req *pb.ActivityProject, old *pb.StoredActivityProject) (*pb.StoredActivityProject, error) {
	stored := proto.CloneOf(old)
	exists := old != nil
	if !exists {
		if err := s.checkFairShare(ctx); err != nil {
			return nil, err
		}
		stored = &pb.StoredActivityProject{Id: randomBytes(pages.OwnerSize), Secret: randomBytes(secretSize), Project: &pb.ActivityProject{
			Project: req.Project, Partitions: cmp.Or(req.Partitions, defaultPartitions), RetentionDays: new(uint32(defaultRetention)), EventsPerSecond: defaultRate,
			QuotaBytes: quota.Initial(s.node, s.hasBucket),
		}}
	}

	p := stored.Project
	switch {
	case stored.Deleting:
		return nil, serve.Errorf(serve.Conflict, "the project is being deleted: delete it again, and then create it")
	case req.Partitions != 0 && req.Partitions != p.Partitions:
		return nil, serve.Errorf(serve.Conflict, "the project has %d partitions, which cannot change: create another project", p.Partitions)
	case req.WriteKey != "" && req.WriteKey != p.WriteKey:
		return nil, serve.Invalidf("write_key cannot be chosen: leave it out, or set new_write_key")
	}

	if exists {
		warnAboutChanges(ctx, req, p)
	}

	p.RetentionDays, p.EventsPerSecond = cmp.Or(req.RetentionDays, p.RetentionDays), cmp.Or(req.EventsPerSecond, p.EventsPerSecond)
	p.QuotaBytes = cmp.Or(req.QuotaBytes, p.QuotaBytes)
	if len(req.DropProperties) > 0 || req.DropNoProperties {
		p.DropProperties = req.DropProperties
	}
	if !exists || req.NewWriteKey {
		p.WriteKey = access.WriteKeyPrefix + rand.Text()
	}
	return stored, nil
}

func (s *Set) checkFairShare(ctx context.Context) error {
	own := tenant.From(ctx, serve.Admin, Area)
	if own.All() {
		return nil
	}
	return s.settings.CheckFairShare(func(other serve.Setting[*pb.StoredActivityProject]) bool { return own.Owns(other.Name) })
}

func warnAboutChanges(ctx context.Context, req, old *pb.ActivityProject) {
	if days := req.GetRetentionDays(); days != 0 && days < cmp.Or(old.GetRetentionDays(), maxRetention+1) {
		serve.Warnf(ctx, "events that are older than %d days are hidden now, and deleted within a day", days)
	}
	if slices.ContainsFunc(req.DropProperties, func(name string) bool { return !slices.Contains(old.DropProperties, name) }) {
		serve.Warnf(ctx, "drop_properties applies to new events: stored ones keep their properties")
	}
}

// Get implements GetProject.
func (s *Set) Get(ctx context.Context, req *pb.ActivityRequest) (*pb.ActivityProject, error) {
	p, err := s.Find(ctx, req.Project)
	if err != nil {
		return nil, err
	}
	return proto.CloneOf(p.Settings), nil
}

// List implements ListProjects. It includes projects whose deletion is unfinished, so that an operator can find them and retry it.
func (s *Set) List(ctx context.Context, req *pb.ListActivityProjectsRequest) (*pb.ListActivityProjectsResponse, error) {
	size, err := serve.PageSize(req.PageSize)
	if err := cmp.Or(err, serve.CheckText("page_token", req.PageToken)); err != nil {
		return nil, err
	}

	resp := &pb.ListActivityProjectsResponse{}
	bytes := 0
	readable := tenant.From(ctx, serve.Read, Area)
	for _, stored := range s.settings.All() {
		if stored.Name <= req.PageToken || !readable.Has(stored.Name) {
			continue
		}

		if len(resp.Projects) == size || bytes >= serve.MaxPageBytes {
			resp.NextPageToken = resp.Projects[len(resp.Projects)-1].Project
			break
		}

		resp.Projects = append(resp.Projects, proto.CloneOf(stored.Value.Project))
		bytes += proto.Size(stored.Value)
	}

	return resp, nil
}

// Delete marks a project as being deleted, calls drop to delete its data, and deletes its settings last. This order never leaves
// orphaned data.
func (s *Set) Delete(ctx context.Context, name string, drop func(context.Context, *Project) error) error {
	if err := checkName(name); err != nil {
		return err
	}

	stored, err := s.settings.Update(ctx, name, func(old *pb.StoredActivityProject) (*pb.StoredActivityProject, error) {
		if old == nil {
			return nil, serve.Errorf(serve.NotFound, "there is no project %q", name)
		}
		closed := proto.CloneOf(old)
		closed.Deleting = true
		return closed, nil
	})
	if err != nil {
		return err
	}

	if err := drop(ctx, newProject(stored)); err != nil {
		return serve.Errorf(serve.Unavailable, "the project is closed, but some of its events are left: delete it again (%v)", err)
	}
	return s.settings.Delete(ctx, name)
}
