package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
)

// uploader is a client for tus, the resumable upload protocol. It sends the same requests to each system.
type uploader struct {
	client *http.Client
	hosts  []string // callers are spread over these addresses
	path   string   // URL path for creating uploads
}

func newUploader(path string, hosts ...string) *uploader {
	return &uploader{&http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: uploadCallers}}, hosts, path}
}

// send makes a request to one of the hosts. header contains alternating names and values.
func (u *uploader) send(ctx context.Context, host int, method, path string, body io.Reader, header ...string) (http.Header, error) {
	req, err := http.NewRequestWithContext(ctx, method, "http://"+u.hosts[host%len(u.hosts)]+path, body)
	if err != nil {
		return nil, err
	}

	req.Header.Set("Tus-Resumable", "1.0.0")
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}

	resp, err := u.client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	respBody, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode >= http.StatusMultipleChoices {
		err = fmt.Errorf("%s of an upload: %s: %s", method, resp.Status, respBody)
	}
	return resp.Header, err
}

// create creates an upload of size bytes and returns its URL path.
func (u *uploader) create(ctx context.Context, host, size int) (string, error) {
	header, err := u.send(ctx, host, http.MethodPost, u.path, nil, "Upload-Length", strconv.Itoa(size))
	if err != nil {
		return "", err
	}

	location, err := url.Parse(header.Get("Location"))
	if err != nil {
		return "", err
	}
	return location.Path, nil
}

// patch uploads body as the byte range [from, to), and checks the offset that the server reports.
func (u *uploader) patch(ctx context.Context, host int, path string, from, to int, body io.Reader) error {
	header, err := u.send(ctx, host, http.MethodPatch, path, body, "Content-Type", "application/offset+octet-stream", "Upload-Offset", strconv.Itoa(from))
	if err != nil {
		return err
	}
	return checkOffset(header, to)
}

func checkOffset(header http.Header, want int) error {
	if got := header.Get("Upload-Offset"); got != strconv.Itoa(want) {
		return fmt.Errorf("an upload has the offset %q instead of %d", got, want)
	}
	return nil
}

func (u *uploader) upload(ctx context.Context, caller int, data []byte) error {
	path, err := u.create(ctx, caller, len(data))
	if err != nil {
		return err
	}
	return u.patch(ctx, caller, path, 0, len(data), bytes.NewReader(data))
}

// post sends a file in one plain request.
func (u *uploader) post(ctx context.Context, caller int, data []byte) error {
	_, err := u.send(ctx, caller, http.MethodPost, u.path, bytes.NewReader(data))
	return err
}
