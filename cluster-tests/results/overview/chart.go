package main

import (
	"fmt"
	"math"
	"strings"
)

// chart returns an SVG with one bar per comparison, showing Holdfast's throughput relative to the baseline's. The scale is
// logarithmic, so the bars for half and double speed are equally long.
func chart(rows []row) string {
	const width, top, rowHeight, barHeight = 760, 34, 24, 16
	const parityX, pixelsPerDoubling = 440, 44 // x coordinate of the ratio 1, and pixels per factor of 2
	const fasterColor, slowerColor = "#0072b2", "#e69f00"

	bottom := top + rowHeight*len(rows)
	position := func(ratio float64) int { return parityX + int(math.Round(pixelsPerDoubling*math.Log2(ratio))) }
	var b strings.Builder
	label := func(x, y int, anchor, text string) {
		fmt.Fprintf(&b, `<text x="%d" y="%d" text-anchor="%s">%s</text>`+"\n", x, y, anchor, text)
	}

	fmt.Fprintf(&b, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" font-family="sans-serif" font-size="12">`+"\n", width, bottom+rowHeight)
	fmt.Fprintln(&b, `<rect width="100%" height="100%" fill="white"/>`)
	label(parityX-8, top-14, "end", "Holdfast is slower")
	label(parityX+8, top-14, "start", "Holdfast is faster")

	for _, ratio := range []float64{0.25, 1, 4, 16, 64} {
		fmt.Fprintf(&b, `<path d="M%d %dV%d" stroke="#ddd"/>`+"\n", position(ratio), top-6, bottom)
		label(position(ratio), bottom+14, "middle", fmt.Sprint(ratio, "×"))
	}

	for i, r := range rows {
		y, end := top+rowHeight*i, position(r.ratio())
		left := parityX
		right := end
		color := fasterColor

		if end < parityX {
			left = end
			right = parityX
			color = slowerColor
		}

		fmt.Fprintf(&b, `<rect x="%d" y="%d" width="%d" height="%d" fill="%s"/>`+"\n", left, y, right-left+1, barHeight, color)
		label(10, y+12, "start", r.workload+", compared with "+r.peer)
		label(right+6, y+12, "start", fmt.Sprintf("%.1f×", r.ratio()))
	}

	fmt.Fprintln(&b, "</svg>")
	return b.String()
}
