package worker

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"maps"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/charmap"
	utf "golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/client/files"
)

const (
	// maxTextBytes is the maximum number of bytes of a document's text that are indexed.
	maxTextBytes = 16 << 20
	// Only words of at least minWordRunes characters and at most maxWordBytes bytes are indexed.
	minWordRunes, maxWordBytes = 2, 64
)

// extractWords implements the "text" processing step. It reports a document's most frequent words for the search index.
func extractWords(ctx context.Context, j *job) (*stepReport, error) {
	if j.file.ContentType != "application/pdf" {
		text, err := j.read(ctx, maxTextBytes)
		return &stepReport{State: files.Done, Words: frequentWords(decodeText(text))}, err
	}

	if report := skipIfMissing("pdftotext"); report != nil {
		return report, nil
	}
	if err := j.download(ctx); err != nil {
		return nil, err
	}

	text, err := j.execute(ctx, maxTextBytes, "pdftotext", "-enc", "UTF-8", inputName, "-")
	if err != nil {
		return newReport(files.Failed, "%v", err), nil
	}
	return &stepReport{State: files.Done, Words: frequentWords(string(text))}, nil
}

// decodeText converts data to UTF-8. It detects UTF-8, and UTF-16 with a byte order mark, and treats anything else as Windows-1252.
func decodeText(data []byte) string {
	fallback := charmap.Windows1252.NewDecoder()
	invalid := len(data) - len(bytes.ToValidUTF8(data, nil))
	if endsMidRune := len(data) == maxTextBytes && invalid < utf8.UTFMax; invalid == 0 || endsMidRune {
		fallback = encoding.Nop.NewDecoder()
	}

	text, _, _ := transform.Bytes(utf.BOMOverride(fallback), data) // on error, use the text decoded so far
	return string(text)
}

// read returns up to limit bytes from the start of the file.
func (j *job) read(ctx context.Context, limit int64) ([]byte, error) {
	content, err := j.open(ctx)
	if err != nil {
		return nil, err
	}
	defer content.Close()
	return io.ReadAll(io.LimitReader(content, limit))
}

// frequentWords returns the most frequent words in lower case. Ties favor longer words, which are more specific.
func frequentWords(text string) []string {
	counts := make(map[string]int)
	isSeparator := func(r rune) bool { return !unicode.In(r, unicode.Letter, unicode.Mark, unicode.Digit) }
	for word := range strings.FieldsFuncSeq(strings.ToLower(text), isSeparator) {
		if len(word) <= maxWordBytes && utf8.RuneCountInString(word) >= minWordRunes {
			counts[word]++
		}
	}

	words := slices.SortedFunc(maps.Keys(counts), func(a, b string) int {
		return cmp.Or(cmp.Compare(counts[b], counts[a]), cmp.Compare(len(b), len(a)), strings.Compare(a, b))
	})
	return words[:min(len(words), pb.MaxWords)]
}
