package blobs

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Each Dir has one owner, and only the owner deletes objects there. The owner is the cluster that writes to the Dir, unless
// another one has taken it over by storing its id in the object FOLDER/TYPE.owner. A restored cluster writes to a folder named
// after itself, so it never shares a Dir with the original, even if both have the same --bucket.

// takeoverTopic is the suffix, after the data type's name, of the broadcast topic that announces a change of owner.
const takeoverTopic = "/takeover"

// Layout describes where a cluster finds the objects of one data type.
type Layout struct {
	typeName string
	// cluster is the cluster's original id, which does not change in a recovery.
	cluster  string
	restored bool               // the cluster was restored from a backup
	sources  []fsm.ObjectSource // folders inherited through the restore
}

// LayoutOf reads the layout from this node's replica of the catalog.
func LayoutOf(n serve.Node, typeID uint8, typeName string) (Layout, error) {
	topology := n.Topology()
	if topology == nil {
		return Layout{}, serve.ErrNoTopology
	}
	state, err := serve.ReadRestore(n)
	if err != nil {
		return Layout{}, err
	}

	inherited, restored := state.ForType(typeID)
	return Layout{typeName, clusterid.Parse(topology.Cluster.ID).Origin, restored, inherited.Sources}, nil
}

// home returns the folder to which the cluster writes new objects. The cluster owns this folder by default.
func (l Layout) home() string {
	if l.restored {
		return "clusters/" + l.cluster
	}
	return ""
}

// source returns the origin of an inherited folder, as recorded by the restore. It returns the zero value for the home folder.
func (l Layout) source(folder string) fsm.ObjectSource {
	i := slices.IndexFunc(l.sources, func(s fsm.ObjectSource) bool { return s.Folder == folder })
	if i < 0 {
		return fsm.ObjectSource{}
	}
	return l.sources[i]
}

// dir returns where the objects of a folder are.
func (l Layout) dir(folder string) Dir {
	return Dir{Bucket: l.source(folder).Bucket, Folder: folder, Type: l.typeName}
}

func (d directory) ownerKey() string { return d.path + ".owner" }

// owns reports whether the cluster may delete the objects of a folder.
func (b *Buckets) owns(ctx context.Context, l Layout, folder string) (bool, error) {
	d, err := b.open(l.dir(folder))
	if err != nil {
		return false, err
	}
	takenBy, err := d.takenBy(ctx)
	return err == nil && l.isOwner(folder, takenBy), err
}

// isOwner reports whether the cluster owns a folder. takenBy is the id of the cluster that last took the folder over, or "".
func (l Layout) isOwner(folder, takenBy string) bool {
	if takenBy == "" {
		return folder == l.home()
	}
	return takenBy == l.cluster
}

// takenBy returns the id of the cluster that has last taken the directory over, or "" if none has.
func (d directory) takenBy(ctx context.Context) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()

	// S3 reports a missing key as AccessDenied unless the credentials may list the bucket.
	body, _, _, err := d.s3.GetObject(ctx, d.name, d.ownerKey(), minio.GetObjectOptions{})
	if code := codeOf(err); code == minio.NoSuchKey || code == minio.AccessDenied {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	defer body.Close()

	const maxID = 256 // bytes
	owner, err := io.ReadAll(io.LimitReader(body, maxID))
	return string(owner), err
}

// TakeOver makes the cluster the owner of the folders in which a data type has objects. After an error, a retry is safe.
func (b *Buckets) TakeOver(ctx context.Context, n serve.Node, l Layout, req *pb.TakeOverObjectsRequest) (*pb.TakeOverObjectsResponse, error) {
	// Include the home folder, so that a cluster can reclaim it after another cluster has taken it over.
	folders := []string{l.home()}
	for _, source := range l.sources {
		folders = append(folders, source.Folder)
	}

	resp := &pb.TakeOverObjectsResponse{}
	for _, folder := range folders {
		if l.dir(folder).Bucket == "" && b.defaultBucket == "" {
			continue
		}
		if err := b.takeOver(ctx, l, folder, req, resp); err != nil {
			return nil, fmt.Errorf("take over the objects of %s: %w", l.typeName, err)
		}
	}

	// A leader that misses the broadcast rechecks after maxTrashWait.
	if !req.DryRun {
		n.Broadcast(ctx, l.typeName+takeoverTopic, nil)
	}
	return resp, nil
}

// takeOver takes over one folder, unless the cluster already owns it, and records its URL in resp.
func (b *Buckets) takeOver(ctx context.Context, l Layout, folder string, req *pb.TakeOverObjectsRequest, resp *pb.TakeOverObjectsResponse) error {
	d, err := b.open(l.dir(folder))
	if err != nil {
		return err
	}
	takenBy, err := d.takenBy(ctx)
	if err != nil || l.isOwner(folder, takenBy) {
		return err
	}

	// A cluster restored from a staging copy must not take over the folders that the copy inherited from production, unless req.All is set.
	url := d.url(d.path) + "/"
	if via := l.source(folder).Via; via != "" && via != takenBy && !req.All {
		resp.Skipped = append(resp.Skipped, url)
		return nil
	}

	resp.Folders = append(resp.Folders, url)
	if req.DryRun {
		return nil
	}
	return d.put(ctx, d.ownerKey(), io.NewSectionReader(strings.NewReader(l.cluster), 0, int64(len(l.cluster))), "")
}
