package main

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	tusd "github.com/tus/tusd/v2/pkg/handler"
	"github.com/tus/tusd/v2/pkg/memorylocker"
	"github.com/tus/tusd/v2/pkg/s3store"
	"golang.org/x/exp/slog"

	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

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
