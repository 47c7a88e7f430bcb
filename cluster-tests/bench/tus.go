package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	tusd "github.com/tus/tusd/v2/pkg/handler"
	"github.com/tus/tusd/v2/pkg/memorylocker"
	"github.com/tus/tusd/v2/pkg/s3store"
	"golang.org/x/exp/slog"

	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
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

const bucketName, bucketKey, bucketSecret = "bytes", "bench", "a secret for benchmarks"

// startBucket starts SeaweedFS at low priority, because a real bucket would not compete with the nodes for CPU. It exports the
// bucket's address and credentials as environment variables, which child processes started later inherit.
func startBucket(ctx context.Context, dir string) (_ *testproc.Process, endpoint string, _ error) {
	if _, err := exec.LookPath("weed"); err != nil {
		return nil, "", fmt.Errorf("install SeaweedFS: %w", err)
	}

	components := []string{"master", "volume", "filer", "s3"}
	addrs, err := testproc.FreeAddrs(ctx, 2*len(components))
	if err != nil {
		return nil, "", err
	}

	args := []string{"-n", "19", "weed", "server", "-s3", "-dir", dir, "-ip", "127.0.0.1", "-master.volumeSizeLimitMB=1024", "-volume.max=100", "-s3.port.iceberg=0"}
	for i, component := range components {
		_, port, _ := net.SplitHostPort(addrs[i])
		_, grpcPort, _ := net.SplitHostPort(addrs[len(components)+i])
		args = append(args, "-"+component+".port="+port, "-"+component+".port.grpc="+grpcPort)
	}

	endpoint = "http://" + addrs[3]
	err = errors.Join(os.Setenv("AWS_ACCESS_KEY_ID", bucketKey), os.Setenv("AWS_SECRET_ACCESS_KEY", bucketSecret),
		os.Setenv("AWS_ENDPOINT_URL", endpoint))
	if err != nil {
		return nil, "", err
	}

	weed, err := startCommand(exec.CommandContext(ctx, "nice", args...)) // its verbose log is discarded
	if err != nil {
		return nil, "", err
	}

	err = awaitSuccess(ctx, "create a bucket", func() error {
		_, err := bucketClient().CreateBucket(ctx, &s3.CreateBucketInput{Bucket: new(bucketName)})
		return err
	})
	if err != nil {
		stopProcesses(weed)
		return nil, "", err
	}
	return weed, endpoint, nil
}

func bucketClient() *s3.Client {
	return s3.New(s3.Options{
		Region: "us-east-1", BaseEndpoint: new(os.Getenv("AWS_ENDPOINT_URL")), UsePathStyle: true,
		Credentials: aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
			return aws.Credentials{AccessKeyID: bucketKey, SecretAccessKey: bucketSecret}, nil
		}),
	})
}

// serveTusd runs tusd's HTTP handler with the S3 store and the in-memory locker, all with default settings, until ctx is done.
func serveTusd(ctx context.Context, addr string) error {
	composer := tusd.NewStoreComposer()
	s3store.New(bucketName, bucketClient()).UseIn(composer)
	memorylocker.New().UseIn(composer)

	h, err := tusd.NewHandler(tusd.Config{StoreComposer: composer, BasePath: "/", Logger: slog.New(slog.NewTextHandler(io.Discard, nil))})
	if err != nil {
		return err
	}
	return serveHTTP(ctx, addr, h)
}

// serveCopies does the minimum work for keeping three copies: it hashes each body and writes it to three synced files.
func serveCopies(ctx context.Context, addr, dir string) error {
	return serveHTTP(ctx, addr, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := writeCopies(filepath.Join(dir, rand.Text()), r.Body); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	}))
}

func writeCopies(path string, body io.Reader) error {
	var copies []*os.File
	writers := []io.Writer{sha256.New()}
	for i := range 3 {
		f, err := os.Create(fmt.Sprint(path, "-", i))
		if err != nil {
			return err
		}
		defer f.Close()
		copies, writers = append(copies, f), append(writers, f)
	}

	_, err := io.Copy(io.MultiWriter(writers...), body)
	for _, f := range copies {
		err = errors.Join(err, f.Sync())
	}
	return err
}
