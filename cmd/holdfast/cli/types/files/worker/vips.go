package worker

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"

	"github.com/bep/imagemeta"

	"github.com/holdfastdb/holdfast/client/files"
)

// vipsRequirement names the oldest usable libvips, for messages. Older versions ignore VIPS_BLOCK_UNTRUSTED.
const vipsRequirement = "vips 8.13 or later"

// maxWebPSide is the largest width or height of a WebP image, in pixels.
const maxWebPSide = 16_383

// hasVips reports whether a usable libvips is installed.
func hasVips(ctx context.Context) bool {
	version, err := runVips(ctx, "vips", "--version")
	if err != nil {
		return false
	}

	var major, minor int
	if _, err := fmt.Sscanf(version, "vips-%d.%d", &major, &minor); err != nil {
		return false
	}
	return major > 8 || (major == 8 && minor >= 13)
}

// runVips runs a libvips program in the current directory and returns its standard output. libvips parses options in file names, such
// as "x[n=-1]", so args must not contain a name that a client chose.
func runVips(ctx context.Context, program string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = []string{
		"PATH=" + os.Getenv("PATH"),
		"VIPS_BLOCK_UNTRUSTED=1", // disables the loaders for SVG, PDF, ImageMagick, MATLAB and other formats that are not hardened
		"VIPS_CONCURRENCY=1",     // keeps memory use independent of the number of CPUs
		"VIPS_WARNING=0",         // keeps warnings out of the reason of a failure
		"TMPDIR=.",               // the worker deletes this directory, even if vips is killed
	}

	output, err := capture(cmd, maxOutput)
	return string(output), err
}

// vipsDecoder is the imageDecoder that runs the programs of libvips. They stream most formats, so memory use grows slowly with image size.
type vipsDecoder struct {
	width, height int // upright, in pixels
	hasProfile    bool
	// needsGamma is true while the input is a PNG whose gAMA chunk has not been applied. libvips ignores that chunk.
	needsGamma bool
}

// The output of "vipsheader -a" starts with a summary, which is followed by one line per field. An image's comments can forge field
// lines, so the size and the loader come from the summary.
var (
	vipsSummary     = regexp.MustCompile(`^` + inputName + `: (\d+)x(\d+) .*, (\w+)\n`)
	vipsOrientation = regexp.MustCompile(`\norientation: (\d)\n`)
)

// openVips reads the header of the input file. It fails unless libvips selects the given loader, so that a file which is valid in two
// formats cannot reach another one.
func openVips(ctx context.Context, loader string) (*vipsDecoder, error) {
	header, err := runVips(ctx, "vipsheader", "-a", inputName)
	if err != nil {
		return nil, err
	}

	summary := vipsSummary.FindStringSubmatch(header)
	if summary == nil || summary[3] != loader {
		return nil, fmt.Errorf("vips does not read it with %s", loader)
	}

	// After an error, Atoi returns a value that the caller's size check rejects.
	d := &vipsDecoder{hasProfile: strings.Contains(header, "\nicc-profile-data: ")}
	d.width, _ = strconv.Atoi(summary[1])
	d.height, _ = strconv.Atoi(summary[2])
	if orientation := vipsOrientation.FindStringSubmatch(header); orientation != nil && swapsSides(orientation[1]) {
		d.width, d.height = d.height, d.width
	}

	if loader == "pngload" {
		input, err := os.Open(inputName)
		if err != nil {
			return nil, err
		}
		defer input.Close()
		d.needsGamma = readPNGGamma(input) != 0
	}
	return d, nil
}

func (d *vipsDecoder) dimensions() (width, height int) { return d.width, d.height }

func (d *vipsDecoder) render(ctx context.Context, size files.ImageSize, path string) error {
	if d.needsGamma {
		if err := rewriteAsSRGB(ctx); err != nil {
			return err
		}
		d.needsGamma = false
	}

	// The extension selects the encoder. "strip" removes EXIF, XMP and the color profile.
	switch size.Format {
	case files.PNG:
		if err := d.resize(ctx, size, maxSide, "output.png[strip]"); err != nil {
			return err
		}
		return os.Rename("output.png", path)

	case files.WebP:
		// The WebP encoder of libvips 8.14 ignores "strip" and would keep the GPS location, so it gets a stripped PNG as its input.
		if err := d.resize(ctx, size, maxWebPSide, "output.png[strip,compression=0]"); err != nil {
			return err
		}
		if _, err := runVips(ctx, "vips", "copy", "output.png", fmt.Sprintf("output.webp[strip,Q=%d]", quality)); err != nil {
			return err
		}
		return os.Rename("output.webp", path)

	default:
		if err := d.resize(ctx, size, maxSide, fmt.Sprintf("output.jpg[strip,Q=%d,background=255]", quality)); err != nil {
			return err
		}
		return os.Rename("output.jpg", path)
	}
}

// resize writes the scaled input to output, which is a file name with encoder options. sideLimit, in pixels, applies to a side that size
// does not limit.
func (d *vipsDecoder) resize(ctx context.Context, size files.ImageSize, sideLimit uint32, output string) error {
	width := fmt.Sprint(cmp.Or(size.Width, sideLimit))
	height := fmt.Sprint(cmp.Or(size.Height, sideLimit))
	args := []string{"thumbnail", inputName, output, width, "--height", height, "--size", "down"}
	if size.Crop {
		args = append(args, "--crop", "centre")
	}

	// Without an embedded profile the image is taken to be sRGB already, and a conversion would shift its colors.
	// vips ignores a profile that lacks the requested intent, and the XYB profile of jpegli has only the perceptual one.
	if d.hasProfile {
		if _, err := runVips(ctx, "vips", append(args, "--export-profile", "srgb", "--intent", "perceptual")...); err == nil {
			return nil
		}
		d.hasProfile = false // the profile may be corrupt, so continue without it
	}

	_, err := runVips(ctx, "vips", args...)
	return err
}

// rewriteAsSRGB replaces the input file, which must be a PNG, with an upright copy in sRGB.
func rewriteAsSRGB(ctx context.Context) error {
	decoder, err := openBuiltIn(readEXIF(imagemeta.PNG)["exif.Orientation"])
	if err != nil {
		return err
	}
	return decoder.render(ctx, files.ImageSize{Format: files.PNG}, inputName)
}
