package files

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newPut(c *cli.CLI) *cobra.Command {
	var o files.UploadOptions
	cmd := &cobra.Command{
		Use: "put SPACE PATH", Short: "Upload a file; after an interruption, the same command resumes", Args: cobra.ExactArgs(2),
		Example: "  holdfast file put photos cat.jpg --owner ann",
		RunE: func(cmd *cobra.Command, args []string) error {
			return cli.WithExitCode(put(cmd.Context(), c, args[0], args[1], o))
		},
	}

	cmd.Flags().StringVar(&o.Name, "name", "", "name for downloads (default that of PATH)")
	cmd.Flags().StringVar(&o.Owner, "owner", "", "user who can manage the file with a ticket")
	cmd.Flags().StringToStringVar(&o.Metadata, "metadata", nil, "NAME=VALUE; repeatable")
	return cmd
}

func put(ctx context.Context, c *cli.CLI, space, path string, o files.UploadOptions) error {
	content, err := os.Open(path)
	if err != nil {
		return cli.UsageErrorf("%w", err)
	}
	defer content.Close()

	stat, err := content.Stat()
	if err != nil || !stat.Mode().IsRegular() {
		return cli.UsageErrorf("%s is not a regular file", path)
	}

	cl, err := c.Dial(ctx)
	if err != nil {
		return err
	}
	defer cl.Close()

	// Hash the file first. The digest identifies the upload when it is resumed, and lets the node reject a file that changes during
	// the upload.
	digest := sha256.New()
	if err := copyWithProgress(ctx, c.Progress("reading", stat.Size()), digest, content); err != nil {
		return err
	}

	o.Name, o.SHA256 = cmp.Or(o.Name, filepath.Base(path)), hex.EncodeToString(digest.Sum(nil))

	var forgetKey func()
	o.Key, forgetKey = cachedUploadKey(fmt.Sprint(c.Addrs, space, o))

	bar := c.Progress("uploading", stat.Size())
	o.Progress = func(sent int64) { bar.Set(sent, stat.Size()) }
	f, err := upload(ctx, cl, space, content, stat.Size(), &o)
	bar.Done()

	if canResume := ctx.Err() != nil || errors.Is(err, client.ErrUnavailable); canResume && err != nil {
		return fmt.Errorf("%w; run the same command again to resume", err)
	}

	forgetKey()
	if err != nil {
		return err
	}
	return c.Print(f, infoTable(f))
}

// upload stores a file, and returns its description as the message that the other commands print.
func upload(ctx context.Context, cl *client.Client, space string, content io.ReaderAt, size int64, o *files.UploadOptions) (*pb.FileInfo, error) {
	f, err := cl.Files().Space(space).Upload(ctx, content, size, o)

	// The SDK reports a file that is unreadable or has shrunk as an invalid request, but the command line is not at fault.
	readFailed := errors.Is(err, io.EOF) || errors.As(err, new(*os.PathError))
	if readFailed && errors.Is(err, client.ErrInvalid) {
		return nil, &cli.ExitError{Code: cli.ExitRejected, Err: err}
	}
	if err != nil {
		return nil, err
	}
	return pb.NewFilesClient(cli.Retrying(cl)).GetFile(ctx, &pb.FileRequest{FileId: f.ID})
}

// cachedUploadKey returns the idempotency key for an upload, and caches it on disk until forgetKey is called, so that rerunning the
// command resumes the upload. Without a cache directory, it returns a new key each time.
func cachedUploadKey(upload string) (key string, forgetKey func()) {
	dir, err := os.UserCacheDir()
	if err != nil {
		return rand.Text(), func() {}
	}

	path := filepath.Join(dir, "holdfast", "uploads", fmt.Sprintf("%x", sha256.Sum256([]byte(upload))))
	stored, _ := os.ReadFile(path) // the file does not exist for a new upload
	key = cmp.Or(string(stored), rand.Text())
	if os.MkdirAll(filepath.Dir(path), 0o700) == nil {
		_ = os.WriteFile(path, []byte(key), 0o600) // on failure the upload still works, but cannot be resumed
	}
	return key, func() { _ = os.Remove(path) }
}

// copyWithProgress is io.Copy with a progress bar. It stops early if ctx is cancelled.
func copyWithProgress(ctx context.Context, bar *cli.Progress, to io.Writer, from io.Reader) error {
	const chunkSize = 1 << 20
	defer bar.Done()

	for ctx.Err() == nil {
		n, err := io.Copy(to, io.LimitReader(from, chunkSize))
		if bar.Add(n); err != nil || n < chunkSize {
			return err
		}
	}
	return ctx.Err()
}

func newGet(c *cli.CLI) *cobra.Command {
	var derived string
	var unscanned bool
	cmd := &cobra.Command{
		Use: "get ID [PATH]", Short: "Download a file to PATH, or to standard output", Args: cobra.RangeArgs(1, 2),
		Example: "  holdfast file get " + exampleID + " cat.jpg\n  holdfast file get " + exampleID + " --derived thumbnail.jpg > small.jpg",
		RunE: c.Connected(func(ctx context.Context, cl *client.Client, args []string) error {
			return get(ctx, c, cl, args[0], strings.Join(args[1:], ""), derived, unscanned)
		}),
	}

	cmd.Flags().StringVar(&derived, "derived", "", "download the derived file with this name instead")
	cmd.Flags().BoolVar(&unscanned, "unscanned", false, "download it even if it was not scanned or has a virus; needs the role admin")
	return cmd
}

func get(ctx context.Context, c *cli.CLI, cl *client.Client, id, path, derived string, unscanned bool) error {
	if path == "-" {
		path = ""
	}

	f, err := cl.Files().Get(ctx, id)
	if err != nil {
		return err
	}
	if path == "" && cli.IsTerminal(c.Stdout) {
		return cli.UsageErrorf("a file could garble the terminal: give a PATH, or redirect the output")
	}

	size := f.Size
	if derived != "" {
		size = 0 // unknown
	}

	content, err := cl.Files().Open(ctx, id, &files.OpenOptions{Derived: derived, Unscanned: unscanned})
	if err != nil {
		return err
	}
	defer content.Close()

	bar := c.Progress("downloading", size)
	if path == "" {
		return copyWithProgress(ctx, bar, c.Stdout, content)
	}
	return writeAtomically(path, func(w io.Writer) error { return copyWithProgress(ctx, bar, w, content) })
}

// writeAtomically calls write with a temporary file, and renames that file to path only if write succeeds. If path exists and is not a
// regular file, such as a device or a pipe, it is written directly.
func writeAtomically(path string, write func(io.Writer) error) error {
	mode := os.FileMode(0o666) // before the umask
	switch stat, err := os.Lstat(path); {
	case err != nil:
	case stat.Mode().IsRegular():
		mode = stat.Mode().Perm()
	default:
		return writeTo(path, os.O_TRUNC, 0, write)
	}

	temporary := path + "." + rand.Text()[:8] + ".part"
	if err := writeTo(temporary, os.O_CREATE|os.O_EXCL, mode, write); err != nil {
		_ = os.Remove(temporary) // best effort; report the write error
		return err
	}
	return os.Rename(temporary, path)
}

func writeTo(path string, flags int, mode os.FileMode, write func(io.Writer) error) error {
	out, err := os.OpenFile(path, os.O_WRONLY|flags, mode)
	if err != nil {
		return err
	}
	return errors.Join(write(out), out.Close())
}
