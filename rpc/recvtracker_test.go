package rpc

import (
	"bytes"
	"testing"

	"golang.org/x/net/http2"
	"pgregory.net/rapid"
)

// Regardless of how HTTP/2 frames and reads split the messages, the scanner must count exactly the received bytes of each
// incomplete message.
func TestIncompleteMessagesAreCountedExactly(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		const messageBytes = 100
		message := append([]byte{0, 0, 0, 0, messageBytes}, make([]byte, messageBytes)...)
		wire := bytes.NewBufferString(http2.ClientPreface)

		frames := http2.NewFramer(wire, nil)
		sent := make(map[uint32]int) // bytes, by stream
		for range rapid.IntRange(0, 40).Draw(t, "frames") {
			stream := uint32(rapid.IntRange(1, 3).Draw(t, "stream"))
			var err error

			switch rapid.IntRange(0, 9).Draw(t, "kind") {
			case 0:
				err = frames.WriteRSTStream(stream, http2.ErrCodeCancel)
				sent[stream] = 0
			case 1:
				err = frames.WriteData(stream, true, nil)
				sent[stream] = 0
			case 2:
				err = frames.WritePing(false, [8]byte{})
			default:
				n := rapid.IntRange(0, 250).Draw(t, "bytes")
				from := sent[stream] % len(message)
				padding := rapid.SampledFrom([][]byte{nil, {}, make([]byte, 7)}).Draw(t, "padding")
				err = frames.WriteDataPadded(stream, false, bytes.Repeat(message, 4)[from:from+n], padding)
				sent[stream] += n
			}

			if err != nil {
				t.Fatal(err)
			}
		}

		c := frameScanner{skipLeft: prefaceBytes, messages: make(map[uint32]*partialMessage)}
		for wire.Len() > 0 {
			c.scan(wire.Next(rapid.IntRange(1, 300).Draw(t, "read")))
		}

		want := 0
		for _, n := range sent {
			want += max(n%len(message)-messageHeaderBytes, 0)
		}

		if c.bytes != int64(want) {
			t.Fatalf("counted %d bytes, want %d", c.bytes, want)
		}
	})
}

func FuzzIncomplete(f *testing.F) {
	f.Add([]byte{0, 0, 8, 0, 8, 0, 0, 0, 1, 1, 0, 0, 0, 0, 9, 1, 0})
	f.Fuzz(func(t *testing.T, wire []byte) {
		c := frameScanner{messages: make(map[uint32]*partialMessage)}
		c.scan(wire)
		if c.bytes < 0 || c.bytes > int64(len(wire)) {
			t.Errorf("counted %d of %d bytes", c.bytes, len(wire))
		}
	})
}
