package files

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/files/worker"
)

func newWorker(c *cli.CLI) *cobra.Command {
	cfg := worker.Config{}
	var stopOnStdinEOF bool
	cmd := &cobra.Command{
		Use: "worker", Short: "Scan, convert and index new files", Args: cobra.NoArgs,
		Long: `worker runs the steps scan, image, video, text and digest, until it is stopped. Any number of workers can run at once.
It decodes untrusted uploads, so run it separately from the nodes, with a memory limit.

Its key needs the grants admin:files and write:queues:files. The step video needs ffmpeg and ffprobe, and text needs pdftotext
for PDFs. Without them, these steps are skipped. Without --clamd, scans wait for another worker.

The step image uses vips (libvips 8.13 or later) if it is installed. Without it, the step reads only JPEG, PNG and GIF, and
writes only JPEG and PNG.`,
		Example: "  holdfast file worker --clamd 127.0.0.1:3310",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cfg.Concurrency < 1 || cfg.MaxMegapixels < 1 || cfg.ScanLimit < 1 || cfg.TimeLimit <= 0 {
				return cli.UsageErrorf("--concurrency, --max-megapixels, --scan-limit and --time-limit must be positive")
			}

			ctx, stop := context.WithCancel(cmd.Context())
			defer stop()

			if stopOnStdinEOF {
				go func() { // may run until the process exits, because a read of standard input cannot be cancelled
					_, _ = io.Copy(io.Discard, cmd.InOrStdin())
					stop()
				}()
			}

			executable, err := os.Executable()
			if err != nil {
				return err
			}

			cfg.Decoder = []string{executable, "file", decoderName}
			cfg.Log = slog.New(slog.NewTextHandler(c.Stderr, nil))

			return c.Connect(ctx, func(cl *client.Client) error {
				err := worker.Run(ctx, cl, cfg)
				if errors.Is(err, queues.ErrStopped) { // it matches client.ErrUnavailable, but the cause is a hung step, not the cluster
					return &cli.ExitError{Code: cli.ExitRejected, Err: err}
				}
				return err
			})
		},
	}

	f := cmd.Flags()
	f.StringVar(&cfg.Clamd, "clamd", "", "address of clamd, as HOST:PORT or the path of a socket; its configuration needs AlertExceedsMax yes and AlertEncrypted yes")
	cli.AllowEmpty(cmd, "clamd")
	f.Int64Var(&cfg.ScanLimit, "scan-limit", 25_000_000, "size in bytes above which a file is not scanned; at most MaxFileSize of clamd")
	f.IntVar(&cfg.Concurrency, "concurrency", 2, "number of files that each step processes at a time; an image gets up to 2 GiB")
	f.IntVar(&cfg.MaxMegapixels, "max-megapixels", 200, "size in millions of pixels above which the step image fails")
	f.DurationVar(&cfg.TimeLimit, "time-limit", time.Hour, "time after which a step fails")
	f.BoolVar(&stopOnStdinEOF, "until-input-ends", false, "stop when standard input is closed")
	_ = f.MarkHidden("until-input-ends") // fails only for an unknown flag
	return cmd
}

// decoderName is the name of the hidden subcommand that decodes an image.
const decoderName = "decode-image"

// newDecoder returns the hidden command that the worker runs as a subprocess to decode one image.
func newDecoder(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: decoderName, Short: "Decode one image for holdfast file worker", Example: "  holdfast file " + decoderName, Args: cobra.NoArgs, Hidden: true,
		RunE: func(cmd *cobra.Command, _ []string) error { return worker.DecodeImage(cmd.Context(), c.Stdout) },
	}
}
