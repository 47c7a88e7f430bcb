package worker

import (
	"bytes"
	"encoding/binary"
	"image"
	"image/color"
	"image/png"
	"io"
	"math"
)

// readPNGGamma returns the value of the gAMA chunk, or 0 if the image needs no gamma correction. It stops at a malformed chunk, which
// the decoder reports later.
func readPNGGamma(r io.ReaderAt) (gamma float64) {
	const signatureSize, chunkOverhead = 8, 12 // bytes; a chunk has a length, a type and a checksum
	const gammaUnit, sRGBGamma = 100_000, 1 / 2.2

	var chunk [12]byte // the length, the type and the first four bytes of data
	declaresColorSpace := false
	for offset := int64(signatureSize); ; offset += chunkOverhead + int64(binary.BigEndian.Uint32(chunk[:])) {
		if _, err := r.ReadAt(chunk[:], offset); err != nil || string(chunk[4:8]) == "IDAT" {
			break
		}

		switch string(chunk[4:8]) {
		case "gAMA":
			gamma = float64(binary.BigEndian.Uint32(chunk[8:])) / gammaUnit
		case "iCCP", "sRGB", "cICP":
			declaresColorSpace = true
		}
	}

	// The PNG specification gives the other color chunks precedence over gAMA.
	if declaresColorSpace || math.Abs(gamma-sRGBGamma) < 0.01 {
		return 0
	}
	return gamma
}

// decodePNG decodes the first frame of a PNG and corrects its gamma.
func decodePNG(data []byte) (image.Image, error) {
	picture, err := png.Decode(bytes.NewReader(data))
	if err != nil {
		return nil, err
	}
	if gamma := readPNGGamma(bytes.NewReader(data)); gamma != 0 {
		return correctGamma(picture, gamma), nil
	}
	return picture, nil
}

// correctGamma converts an image that was encoded with the given gamma to sRGB, as browsers do.
func correctGamma(picture image.Image, gamma float64) image.Image {
	table := make([]uint8, math.MaxUint16+1)
	for sample := range table {
		linear := math.Pow(float64(sample)/math.MaxUint16, 1/gamma)

		// The sRGB transfer function, from IEC 61966-2-1.
		encoded := 12.92 * linear
		if linear > 0.0031308 {
			encoded = 1.055*math.Pow(linear, 1/2.4) - 0.055
		}
		table[sample] = uint8(math.Round(encoded * math.MaxUint8))
	}

	corrected := image.NewNRGBA(picture.Bounds())
	for y := range picture.Bounds().Dy() {
		for x := range picture.Bounds().Dx() {
			c := color.NRGBA64Model.Convert(picture.At(x, y)).(color.NRGBA64)
			corrected.SetNRGBA(x, y, color.NRGBA{R: table[c.R], G: table[c.G], B: table[c.B], A: uint8(c.A >> 8)})
		}
	}
	return corrected
}
