// Package files is the console's section for file uploads.
package files

import (
	"cmp"
	"context"
	"embed"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/types/files"
)

//go:embed *.html
var templates embed.FS

const pageSize = 50

// Section returns the console's pages and actions for files.
func Section() page.Section {
	return page.Section{
		Title: "Files", Area: files.Area, Templates: templates, Search: search,
		Funcs: map[string]any{"fileTone": badgeClass, "hasPreview": hasPreview},
		Views: []page.View{
			{Path: "files", Title: "Spaces", Template: "file-spaces", Tab: true, Load: listSpaces},
			graph.TrafficView("file-traffic", "file-traffic",
				graph.Chart{Title: "Bytes per second", Query: &graph.Query{Metric: "holdfast_files_bytes_total", By: "direction"}},
				graph.Chart{Title: "Uploads per second", Query: &graph.Query{Metric: "holdfast_files_uploads_total", By: "event"}},
				graph.Chart{Title: "Failures of the store per second", Query: &graph.Query{Metric: "holdfast_files_blob_failures_total", By: "cause"}},
			),
			{Path: "file-space", Title: "Space", Template: "file-space", Load: listFiles},
			{Path: "file-usage", Title: "Usage", Template: "file-usage", Live: page.EverySecond, Load: showUsage},
			{Path: "file", Title: "File", Template: "file", Live: page.EverySecond, Load: showFile},
			{Path: "file-preview", Load: preview},
		},
		Actions: []page.Action{
			{Path: "file-delete", Plan: planDelete, Do: deleteFile},
			{Path: "file-rerun", Plan: planRerun, Do: rerunStep},
			{Path: "file-space-rerun", Plan: planSpaceRerun, Do: rerunSpaceStep},
		},
	}
}

func api(r *page.Request) pb.FilesClient { return pb.NewFilesClient(r.Conn) }

// badgeClass returns the CSS class of the badge for a file's state, the state of a processing step, or a virus scan verdict.
func badgeClass(state string) string {
	switch state {
	case pb.Refused, pb.Failed, pb.Rejected, pb.Infected:
		return "bad"
	case pb.Unscanned:
		return "warn"
	case pb.Ready, pb.Done, pb.Clean:
		return "ok"
	}
	return ""
}

// hasPreview reports whether a file has a WebP or JPEG thumbnail, is not rejected, and either passed its virus scan or does not need one.
func hasPreview(f *pb.FileInfo) bool {
	isThumbnail := func(d *pb.DerivedFile) bool { return pb.IsPreview(d.Name, d.ContentType) }
	return f.State != pb.Refused && (f.Scan == "" || f.Scan == pb.Clean) && slices.ContainsFunc(f.Derived, isThumbnail)
}

func listSpaces(r *page.Request) (any, error) {
	return page.Load(r, api(r).ListSpaces, &pb.ListFileSpacesRequest{PageSize: pageSize, PageToken: r.Get("cursor")})
}

func listFiles(r *page.Request) (any, error) {
	var data struct {
		*pb.ListFilesResponse
		// OwnerUsage is nil unless the list is filtered by owner.
		OwnerUsage *pb.FileOwnerUsage
	}

	r.Title = "Space " + r.Text("space")
	if req := (&pb.FileOwnerRequest{Space: r.Text("space"), Owner: r.Text("owner")}); req.Owner != "" {
		r.Go("usage", func(ctx context.Context) (err error) {
			data.OwnerUsage, err = api(r).GetOwnerUsage(ctx, req)
			return err
		})
	}

	list, err := page.Load(r, api(r).ListFiles, &pb.ListFilesRequest{
		Space: r.Text("space"), Owner: r.Text("owner"), Tag: r.Text("tag"), Type: r.Text("type"), Word: r.Text("word"),
		NameContains: r.Text("name"), PageSize: pageSize, PageToken: r.Get("cursor"),
	})
	data.ListFilesResponse = list
	return &data, err
}

func showUsage(r *page.Request) (any, error) {
	var data struct {
		Space *pb.FileSpace
		Usage *pb.FileUsage
	}

	req := &pb.FileSpaceRequest{Space: r.Text("space")}
	r.Title = "Usage of " + req.Space

	r.Go("usage", func(ctx context.Context) (err error) {
		data.Usage, err = api(r).GetUsage(ctx, req)
		slices.Reverse(data.Usage.GetDays())
		return err
	})

	space, err := page.Load(r, api(r).GetSpace, req)
	data.Space = space
	return data, err
}

func showFile(r *page.Request) (any, error) {
	return page.Load(r, api(r).GetFile, &pb.FileRequest{FileId: r.Get("id")})
}

// preview serves a thumbnail. Thumbnails are the only file content that the console serves, always with a fixed image type, so a
// browser can never run an upload as a console page.
func preview(r *page.Request) (any, error) {
	thumbnail, err := api(r).GetThumbnail(r.Context(), &pb.FileRequest{FileId: r.Get("id")})
	if webp := thumbnail.GetWebp(); len(webp) > 0 {
		return page.File{Type: "image/webp", Data: webp}, err
	}
	return page.File{Type: "image/jpeg", Data: thumbnail.GetJpeg()}, err
}

func search(r *page.Request, text string) ([]page.Hit, error) {
	if f, err := api(r).GetFile(r.Context(), &pb.FileRequest{FileId: text}); err == nil {
		return []page.Hit{{Kind: "File", Title: f.FileId, URL: page.URL("file", "id", f.FileId)}}, nil
	}

	space, err := api(r).GetSpace(r.Context(), &pb.FileSpaceRequest{Space: text})
	if err != nil {
		return nil, page.IgnoreNotFound(err)
	}
	return []page.Hit{{Kind: "Space of files", Title: space.Space, URL: page.URL("file-space", "space", space.Space)}}, nil
}

// planDelete builds the confirmation dialog for deleting a file.
func planDelete(r *page.Request) (page.Plan, error) {
	f, err := api(r).GetFile(r.Context(), &pb.FileRequest{FileId: r.Get("id")})
	return page.Plan{
		Title: "Delete the file " + cmp.Or(f.GetName(), f.GetFileId()), Command: form.Command("file delete", nil, r.Get("id")), Button: "Delete",
		Steps: []string{"Its content, derived files and shares are deleted. Only a backup can bring them back."},
	}, err
}

func deleteFile(r *page.Request) (page.Done, error) {
	req := &pb.FileRequest{FileId: r.Get("id")}
	f, err := api(r).GetFile(r.Context(), req)
	if err == nil {
		_, err = api(r).DeleteFile(r.Context(), req)
	}
	return page.Done{Message: "Deleted the file", To: page.URL("file-space", "space", f.GetSpace())}, err
}
