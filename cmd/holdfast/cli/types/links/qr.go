package links

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newQR(c *cli.CLI) *cobra.Command {
	req := new(pb.QRCodeRequest)
	cmd := &cobra.Command{
		Use: "qr CODE [FILE]", Short: "Draw the QR code of a link in the terminal, or save it as PNG or SVG",
		Example: "  holdfast link qr home\n  holdfast link qr home home.png --size 1000 --error-correction H\n  holdfast link qr home --format svg",
		Args:    cobra.RangeArgs(1, 2),
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, args []string) error {
			file := fileOf(args[1:])
			req.ShortCode = args[0]
			req.Format = cmp.Or(req.Format, extension(file), "text")

			image, err := pb.NewLinksClient(cl.Conn()).QRCode(ctx, req)
			if err != nil {
				return err
			}
			if file == "" {
				return printImage(c, image)
			}
			if err := os.WriteFile(file, image.Data, 0o666); err != nil {
				return err
			}
			return c.PrintValue(map[string]string{"file": file}, cli.TextTable("wrote "+file))
		}),
	}

	cli.AddFlags(cmd, req, cli.Help{
		"domain":           domainHelp,
		"format":           "png, svg or text (default: the extension of FILE, or text)",
		"size":             "width and height in pixels, 50 to 2048 (default 300)",
		"error_correction": "L, M, Q or H, from least to most (default M)",
	})
	return cmd
}

func printImage(c *cli.CLI, image *pb.Image) error {
	data := image.Data
	switch terminal := cli.IsTerminal(c.Stdout); {
	case c.Format != "table":
		return c.Print(image, nil)
	case terminal && image.ContentType == "image/png":
		return cli.UsageErrorf("a terminal cannot show a PNG image: name a file")
	case terminal && strings.HasPrefix(image.ContentType, "text/"):
		data = nil
		for line := range strings.Lines(string(image.Data)) { // white on black, regardless of the terminal's theme
			data = fmt.Appendf(data, "\x1b[97;40m%s\x1b[0m\n", strings.TrimSuffix(line, "\n"))
		}
	}

	_, err := c.Stdout.Write(data)
	return err
}

// fileOf returns the optional FILE argument. It returns "", which means standard input or output, if the argument is missing or "-".
func fileOf(args []string) string {
	if len(args) == 0 || args[0] == "-" {
		return ""
	}
	return args[0]
}

func extension(file string) string {
	return strings.ToLower(strings.TrimPrefix(filepath.Ext(file), "."))
}
