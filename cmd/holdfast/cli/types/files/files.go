// Package files implements the "holdfast file" commands.
package files

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

const (
	service   = "holdfast.files.v1.Files/"
	exampleID = "6f1c0d2a9b7e4c3d8a5b1e0f2d4c6a8b"
)

// New returns the "file" command and its subcommands.
func New(c *cli.CLI) *cobra.Command {
	id := []string{"file_id"}
	cmd := c.CommandGroup("file", "Upload, download and share files",
		cli.RPCCommand{Use: "info ID", Short: "Describe a file", Example: "  holdfast file info " + exampleID, Method: service + "GetFile", Args: id, Table: infoTable},
		cli.RPCCommand{
			Use: "list SPACE", Short: "List the files of a space, newest first", Example: "  holdfast file list photos --type 'image/*' --owner ann",
			Method: service + "ListFiles", Args: []string{"space"}, Columns: []string{"file_id", "name", "size", "content_type", "state", "owner", "created_at"},
			Flags: cli.Help{
				"owner": "only this user's files", "tag": "only files with this tag", "type": "only this type, such as image/png or image/*",
				"name": "only files with this name, ignoring case", "name_contains": "only files whose name contains this text",
				"sha256": "only files with this digest", "word": "only documents with this word",
				"page_size": "entries per page (default 100)", "page_token": "continue an earlier list",
			},
		},
		cli.RPCCommand{
			Use: "update ID", Short: "Replace fields of a file", Example: "  holdfast file update " + exampleID + " --tag invoice --retain-until 3650d",
			Method: service + "UpdateFile", Args: id, Table: infoTable,
			Flags: cli.Help{
				"served_type": "Content-Type of downloads, such as text/css", "name": "name for downloads", "tags as tag": "tag; repeatable", "metadata": "NAME=VALUE; repeatable",
				"readers as reader": "user who may read it with a ticket; repeatable", "expires_at": "delete it after this duration, or at this time",
				"retain_until as retain-until": "prevent its deletion for this duration, or until this time", "clear": "field to remove, such as expires_at; repeatable",
			},
		},
		cli.RPCCommand{
			Use: "rerun ID STEP", Short: "Run a step of a file again", Example: "  holdfast file rerun " + exampleID + " scan",
			Method: service + "RerunStep", Args: []string{"file_id", "name"}, Table: infoTable,
		},
		cli.RPCCommand{Use: "delete ID", Short: "Delete a file", Example: "  holdfast file delete " + exampleID, Method: service + "DeleteFile", Args: id},
		cli.RPCCommand{
			Use: "sign SPACE", Short: "Create read-only download URLs with an expiry, like presigned URLs",
			Example: "  holdfast file sign photos --file " + exampleID + " --derived thumbnail.jpg --expires-in 10m",
			Method:  service + "SignURLs", Args: []string{"space"}, Table: signedURLsTable,
			Flags: cli.Help{
				"file_ids as file": "id of a file; repeatable", "derived": "serve this derived file instead, such as thumbnail.jpg",
				"expires_in in seconds": "minimum validity period (default 1h)", "disposition": "inline or attachment",
				"filename": "name under which a browser saves the download", "content_type": "Content-Type of the download",
			},
		},
		cli.RPCCommand{
			Use: "share ID", Short: "Create a revocable share link for a file", Example: "  holdfast file share " + exampleID + " --expires-in 1h --max-downloads 3",
			Method: service + "CreateShare", Args: id, Columns: []string{"url", "share_id", "expires_at"}, Vertical: true,
			Flags: cli.Help{"expires_in in seconds": "validity period (default 24h)", "max_downloads": "maximum number of downloads (default unlimited)"},
		},
		cli.RPCCommand{
			Use: "unshare ID SHARE", Short: "Revoke a share", Example: "  holdfast file unshare " + exampleID + " 9b7e4c3d8a5b1e0f",
			Method: service + "DeleteShare", Args: []string{"file_id", "share_id"},
		},
		cli.RPCCommand{
			Use: "ticket SPACE USER", Short: "Create a short-lived token for one user's browser", Example: "  holdfast file ticket photos ann --expires-in 10m",
			Method: service + "CreateTicket", Args: []string{"space", "user_id"}, Columns: []string{"ticket", "expires_at", "read_only"}, Vertical: true,
			Flags: cli.Help{
				"expires_in in seconds": "validity period (default 1h)", "max_bytes": "maximum file size in bytes",
				"read_only": "allow only listing and downloading, for use in URLs",
			},
		},
	)

	for _, transfer := range []*cobra.Command{newPut(c), newGet(c), newWorker(c)} {
		transfer.Flags().StringSliceVar(&c.HTTPURLs, "http-url", nil, "HTTP URLs for uploads and downloads, if the nodes' HTTP ports are behind a proxy or differ from gRPC in TLS")
		cmd.AddCommand(transfer)
	}

	space := newSpace(c)
	space.AddCommand(newRerun(c))
	cmd.AddCommand(newDamaged(c), space, newDecoder(c))
	cmd.Example = `  holdfast file put photos cat.jpg
  holdfast file list photos`
	return cmd
}

func newSpace(c *cli.CLI) *cobra.Command {
	name := []string{"space"}
	columns := []string{"space", "max_bytes", "quota_bytes", "owner_quota_bytes", "types", "steps", "public", "revision"}
	allColumns := append([]string{"required_steps", "images", "serve_unscanned", "cdn_url", "storage_class", "expire_days", "webhook_url", "webhook_paused"}, columns...)
	allColumns = append(allColumns, "webhook_delivery.state", "webhook_delivery.error")
	return c.CommandGroup("space", "Manage spaces, which hold the settings for their files",
		cli.RPCCommand{
			Use: "put SPACE", Short: "Create a space, or change the given settings",
			Example: "  holdfast file space put photos --type 'image/*' --step scan --step image --image name=medium.jpg,width=1200",
			Method:  service + "PutSpace", Args: name, Columns: columns, Vertical: true,
			Flags: cli.Help{
				"max_bytes": "maximum file size in bytes (default 10 GiB)", "quota_bytes": "maximum total size in bytes; 0 for no limit (default 20 GiB; 1 TiB with a bucket)",
				"owner_quota_bytes": "maximum total size of one owner's files in bytes; 0 for no limit (default 0)",
				"types as type":     "allowed type, such as image/*; repeatable", "steps as step": "scan, image, video, text, or the name of a custom step; repeatable",
				"required_steps as required-step": "step that a file must pass before it is served; repeatable",
				"images as image":                 "derived image, as name=NAME,width=PIXELS,height=PIXELS,format=jpeg|png|webp,crop=true; repeatable", "serve_unscanned": "serve files that the scanner could not check",
				"public": "serve the files without a credential", "cdn_url": "base of the URLs of a public space", "storage_class": "storage class in the bucket",
				"expire_days": "delete new files after this many days", "webhook_url": "URL that receives the events file.ready, file.refused and file.deleted",
				"clear": "list to empty: types, steps, required_steps or images", "revision": cli.RevisionHelp,
			},
		},
		cli.RPCCommand{Use: "get SPACE", Short: "Show a space", Example: "  holdfast file space get photos", Method: service + "GetSpace", Args: name, Columns: allColumns, Vertical: true},
		cli.RPCCommand{
			Use: "list", Short: "List spaces", Example: "  holdfast file space list", Method: service + "ListSpaces", Columns: columns,
			Flags: cli.Help{"page_size": "entries per page (default 100)", "page_token": "continue an earlier list"},
		},
		cli.RPCCommand{Use: "usage SPACE", Short: "Show what a space stores", Example: "  holdfast file space usage photos", Method: service + "GetUsage", Args: name, Table: usageTable},
		cli.RPCCommand{
			Use: "owner-usage SPACE OWNER", Short: "Show what one owner stores in a space", Example: "  holdfast file space owner-usage photos ann",
			Method: service + "GetOwnerUsage", Args: []string{"space", "owner"},
			Columns: []string{"files", "bytes", "uploading", "used_bytes", "quota_bytes"}, Vertical: true,
		},
		cli.RPCCommand{
			Use: "delete SPACE", Short: "Delete a space that has no files", Example: "  holdfast file space delete photos",
			Method: service + "DeleteSpace", Args: name, Flags: cli.Help{"revision": cli.RevisionHelp},
		},
	)
}

func infoTable(response proto.Message) *cli.Table {
	f := response.(*pb.FileInfo)
	t := &cli.Table{}
	t.AddField("id", f.FileId)
	t.AddField("name", f.Name)
	t.AddField("space", f.Space)
	t.AddField("owner", f.Owner)
	t.AddField("state", f.State)
	t.AddField("reason", f.Reason)
	t.AddField("size", cli.FormatSize(f.Size))

	if f.State == pb.Uploading {
		t.AddField("arrived", cli.FormatSize(f.Offset))
	}

	t.AddField("type", f.ContentType)
	t.AddField("served as", f.ServedType)
	t.AddField("sha256", f.Sha256)
	t.AddField("scan", f.Scan)
	t.AddField("tags", strings.Join(f.Tags, ", "))
	t.AddField("readers", strings.Join(f.Readers, ", "))
	t.AddField("expires", cli.FormatTime(f.ExpiresAt))
	t.AddField("retained until", cli.FormatTime(f.RetainUntil))

	for _, s := range f.Steps {
		t.AddField("step "+s.Name, strings.TrimSpace(s.State+" "+s.Reason))
	}

	for _, d := range f.Derived {
		t.AddField("derived "+d.Name, cli.FormatSize(d.Size))
	}

	for _, s := range f.Shares {
		t.AddField("share "+s.ShareId, "until "+cli.FormatTime(s.ExpiresAt))
	}

	for _, key := range slices.Sorted(maps.Keys(f.Metadata)) {
		t.AddField("metadata "+key, f.Metadata[key])
	}

	t.AddField("url", f.Url)
	return t
}

func signedURLsTable(response proto.Message) *cli.Table {
	signed := response.(*pb.SignFileURLsResponse)
	t := &cli.Table{Header: []string{"url", "expires"}}
	for _, url := range signed.Urls {
		t.Add(url, cli.FormatTime(signed.ExpiresAt))
	}
	return t
}

func usageTable(response proto.Message) *cli.Table {
	u := response.(*pb.FileUsage)
	t := &cli.Table{Header: []string{"what", "files", "size"}}
	for _, byType := range u.Types {
		t.Add(byType.Type, fmt.Sprint(byType.Files), cli.FormatSize(byType.Bytes))
	}

	t.Add("unfinished and derived", fmt.Sprint(u.Uploading), cli.FormatSize(u.UsedBytes-u.Bytes))
	t.Add("all", fmt.Sprint(u.Files+u.Uploading), cli.FormatSize(u.UsedBytes))
	t.Add("deleted, still stored", "", cli.FormatSize(u.PendingDeletionBytes))
	t.Add("quota", "", cli.FormatBytes(float64(u.QuotaBytes)))
	return t
}
