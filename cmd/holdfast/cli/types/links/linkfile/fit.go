package linkfile

import (
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

// The server's limits; see links.proto.
const maxTitleBytes, maxTags, maxTagBytes = 512, 20, 64

// fitToLimits truncates or drops fields that the server would reject and that do not affect the redirect. It returns a
// warning for each.
func fitToLimits(l *pb.CreateRequest) (warnings []string) {
	if title := truncateUTF8(l.Title, maxTitleBytes); title != l.Title {
		l.Title = title
		warnings = append(warnings, fmt.Sprintf("the title was reduced to what fits into %d bytes of UTF-8", maxTitleBytes))
	}

	var tags []string
	for _, tag := range l.Tags {
		if tag = truncateUTF8(tag, maxTagBytes); strings.TrimSpace(tag) != "" && len(tags) < maxTags {
			tags = append(tags, tag)
		}
	}

	if !slices.Equal(tags, l.Tags) {
		l.Tags = tags
		warnings = append(warnings, fmt.Sprintf("the tags were reduced to at most %d of %d bytes each", maxTags, maxTagBytes))
	}

	// Allow creation times up to a day in the future, because some exports have local times without a time zone.
	if at := l.Imported.GetCreatedAt(); at.GetSeconds() < 0 || at.AsTime().After(time.Now().Add(24*time.Hour)) {
		l.Imported.CreatedAt = nil
		warnings = append(warnings, "created_at is before 1970 or in the future, and was left out")
	}
	return warnings
}

// truncateUTF8 truncates text to maxBytes of valid UTF-8 without NUL characters.
func truncateUTF8(text string, maxBytes int) string {
	text = strings.ReplaceAll(strings.ToValidUTF8(text, "\ufffd"), "\x00", "")
	return strings.ToValidUTF8(text[:min(len(text), maxBytes)], "")
}
