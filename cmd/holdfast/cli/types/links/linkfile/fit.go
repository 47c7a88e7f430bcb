package linkfile

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/client/links"
)

// The server's limits; see links.proto.
const maxTitleBytes, maxTags, maxTagBytes = 512, 20, 64

// fit truncates or drops fields that the server would reject and that do not affect the redirect. It returns a warning
// for each.
func fit(l *links.CreateRequest) (lost []string) {
	if title := shortened(l.Title, maxTitleBytes); title != l.Title {
		l.Title = title
		lost = append(lost, fmt.Sprintf("the title was reduced to what fits into %d bytes of UTF-8", maxTitleBytes))
	}

	var tags []string
	for _, tag := range l.Tags {
		if tag = shortened(tag, maxTagBytes); strings.TrimSpace(tag) != "" && len(tags) < maxTags {
			tags = append(tags, tag)
		}
	}

	if !slices.Equal(tags, l.Tags) {
		l.Tags = tags
		lost = append(lost, fmt.Sprintf("the tags were reduced to at most %d of %d bytes each", maxTags, maxTagBytes))
	}

	// A day allows for exports without a time zone.
	if at := l.Imported.GetCreatedAt(); at.GetSeconds() < 0 || at.AsTime().After(time.Now().Add(24*time.Hour)) {
		l.Imported.CreatedAt = nil
		lost = append(lost, "created_at is before 1970 or in the future, and was left out")
	}
	return lost
}

// shortened truncates text to maxBytes of valid UTF-8 without NUL characters.
func shortened(text string, maxBytes int) string {
	text = strings.ReplaceAll(strings.ToValidUTF8(text, "\ufffd"), "\x00", "")
	return strings.ToValidUTF8(text[:min(len(text), maxBytes)], "")
}
