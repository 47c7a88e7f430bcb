// Package qr draws QR codes as PNG, SVG and text.
package qr

import (
	"bytes"
	"fmt"
	"image"
	"image/color"
	"image/png"
	"strings"

	"github.com/boombuler/barcode/qr"
)

// margin is the width of the light border (the quiet zone) that ISO/IEC 18004 requires, in modules. A module is one square of a QR code.
const margin = 4

var levels = map[string]qr.ErrorCorrectionLevel{"L": qr.L, "M": qr.M, "Q": qr.Q, "H": qr.H}

// Code is a QR code with its border. It has rows of modules, and dark modules are true.
type Code [][]bool

// Encode encodes a text with error correction level L, M, Q or H.
func Encode(text, correction string) (Code, error) {
	level, ok := levels[strings.ToUpper(correction)]
	if !ok {
		return nil, fmt.Errorf("error_correction %.64q: use L, M, Q or H", correction)
	}

	symbol, err := qr.Encode(text, level, qr.Unicode)
	if err != nil {
		return nil, fmt.Errorf("encode %d bytes as a QR code: %w", len(text), err)
	}

	c := make(Code, symbol.Bounds().Dx()+2*margin)
	for y := range c {
		c[y] = make([]bool, len(c))
		for x := range c {
			if p := image.Pt(x-margin, y-margin); p.In(symbol.Bounds()) {
				red, _, _, _ := symbol.At(p.X, p.Y).RGBA()
				c[y][x] = red == 0
			}
		}
	}

	return c, nil
}

// PNG returns an image of size by size pixels. All modules have the same size; spare pixels widen the border.
func (c Code) PNG(size int) ([]byte, error) {
	scale := size / len(c)
	offset := size % len(c) / 2
	if scale == 0 {
		return nil, fmt.Errorf("size %d is too small for this QR code: use at least %d", size, len(c))
	}

	m := image.NewPaletted(image.Rect(0, 0, size, size), color.Palette{color.White, color.Black})
	for y := range len(c) * scale {
		for x := range len(c) * scale {
			if c[y/scale][x/scale] {
				m.SetColorIndex(offset+x, offset+y, 1)
			}
		}
	}

	var b bytes.Buffer
	err := png.Encode(&b, m)
	return b.Bytes(), err
}

// SVG returns an image of size by size pixels.
func (c Code) SVG(size int) []byte {
	b := fmt.Appendf(nil, `<svg xmlns="http://www.w3.org/2000/svg" width="%[1]d" height="%[1]d" viewBox="0 0 %[2]d %[2]d" `+
		`shape-rendering="crispEdges"><rect width="%[2]d" height="%[2]d" fill="#fff"/><path fill="#000" d="`, size, len(c))
	for y, row := range c {
		for x, dark := range row {
			if dark {
				b = fmt.Appendf(b, "M%d %dh1v1h-1z", x, y)
			}
		}
	}
	return append(b, "\"/></svg>\n"...)
}

// Text renders the code with Unicode block characters, two rows of modules per line. Filled blocks represent light modules.
func (c Code) Text() []byte {
	blocks := map[[2]bool]string{{false, false}: "█", {false, true}: "▀", {true, false}: "▄", {true, true}: " "}
	var b []byte
	for y := 0; y < len(c); y += 2 {
		for x := range c {
			b = append(b, blocks[[2]bool{c[y][x], y+1 < len(c) && c[y+1][x]}]...)
		}
		b = append(b, '\n')
	}
	return b
}
