package console_test

import (
	"encoding/json"
	"net/http"
	"net/url"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
)

// upload sends body to the given REST API path, and returns the id of the file from the response.
func (c *site) upload(method, path, body string) string {
	base, _, _ := strings.Cut(c.base, "/console")
	resp, err := c.client.Do(must(http.NewRequestWithContext(c.t.Context(), method, base+"/api/v1/"+path, strings.NewReader(body))))
	if err != nil {
		c.t.Fatal(err)
	}
	defer resp.Body.Close()

	var file struct {
		ID string `json:"file_id"`
	}
	if err := json.NewDecoder(resp.Body).Decode(&file); err != nil || resp.StatusCode != http.StatusOK {
		c.t.Fatalf("%s: got status %d and %v", path, resp.StatusCode, err)
	}
	return file.ID
}

func TestFilesAreShownWithPreviewsAndDeleted(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.get("files").status(200).has("no spaces yet")
		must(pb.NewFilesClient(c.conn).PutSpace(t.Context(), &pb.FileSpace{Space: "photos"}))
		photo := c.upload("POST", "spaces/photos/files?name="+url.QueryEscape(imageTag), "a")
		page := c.upload("POST", "spaces/photos/files?owner=ann", "b")
		c.upload("PUT", "files/"+photo+"/derived/thumbnail.jpg", "\xff\xd8\xff a picture")
		c.upload("PUT", "files/"+page+"/derived/thumbnail.jpg", "<html><script>alert(1)</script>")

		c.get("files").has("file-space?space=photos", "20 GiB").lacks(">public<")
		c.get("file-space?space=photos").has("file-preview?id="+photo).lacks(imageTag, "file-preview?id="+page)
		c.get("file-space?space=photos&owner=ann").has(page).lacks(photo)
		c.get("file-preview?id=" + photo).status(200).has("a picture")
		c.get("file-preview?id=" + page).lacks("script")
		c.upload("PUT", "files/"+page+"/derived/thumbnail.webp", "RIFF\x00\x00\x00\x00WEBPVP8 a WebP picture")
		c.get("file-space?space=photos").has("file-preview?id=" + page)
		c.get("file-preview?id=" + page).status(200).has("a WebP picture")
		c.get("file-usage?space=photos").has("text/plain", "2000-01-01")
		c.get("file-traffic").status(200).has("Bytes per second")
		c.get("search?q=" + photo).has("file?id=" + photo)
		c.as("read:files:other").get("file?id=" + photo).status(404)
		c.as("read:files").get("file?id=" + photo).status(200).lacks("file-delete")
		c.get("file?id=" + photo).submit("file-delete").submit("file-delete").has("Deleted the file").lacks(photo)
	})
}

func TestStepsOfFilesAreRunAgain(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		must(pb.NewFilesClient(c.conn).PutSpace(t.Context(), &pb.FileSpace{Space: "photos", Steps: []string{"scan"}}))
		id := c.upload("POST", "spaces/photos/files", "a")

		c.as("write:files").get("file?id=" + id).status(200).lacks("file-rerun")
		c.get("file?id=" + id).submit("file-rerun").submit("file-rerun").has("Scheduled the step")
		c.get("file-usage?space=photos").submit("file-space-rerun").submit("file-space-rerun").has("for 1 of 1 files")
		c.get("file-usage?space=photos&step=scan&cursor=next").has("Continue with older files")
	})
}
