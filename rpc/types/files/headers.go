package files

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"mime"
	"net/http"
	"path"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/gabriel-vasile/mimetype"
	"golang.org/x/text/unicode/norm"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// The values of Content-Disposition.
const (
	inline     = "inline"
	attachment = "attachment"
)

const pdfType = "application/pdf"

// delivery describes how a download is served.
type delivery struct {
	cacheControl string
	// disposition, filename and contentType override the file's defaults unless they are empty.
	disposition, filename, contentType string
	// beforeContent, if set, is called once the response is certain to have content. Its error replaces the response.
	beforeContent func() error
}

// header returns the response headers for f. They prevent stored XSS whatever the content and the overrides are: only passive types are
// inline, and the browser may not sniff another type.
func (d delivery) header(f *state.File, settings *pb.FileSpace) http.Header {
	contentType := cmp.Or(d.contentType, f.ServedType, f.ContentType)
	mediaType, _, _ := strings.Cut(contentType, ";")

	disposition := attachment
	if showsInline(mediaType, d.disposition) {
		disposition = inline
	}

	// Browsers do not load their PDF viewer into a sandbox. The viewer itself has no access to the origin.
	policy := "sandbox"
	if disposition == inline && mediaType == pdfType {
		policy = "script-src 'none'"
	}

	// The types of a space restrict the content, but the recipient's computer acts on the extension.
	name := baseName(cmp.Or(d.filename, f.Name))
	if name != "" && len(settings.Types) > 0 && f.Kind == state.Kind_WHOLE {
		name = withExtension(name, f.ContentType, mediaType)
	}

	return http.Header{
		"Cache-Control":           {d.cacheControl},
		"Content-Disposition":     {formatDisposition(disposition, name)},
		"Content-Security-Policy": {policy},
		"Content-Type":            {contentType},
		"Etag":                    {`"` + hex.EncodeToString(f.Id) + `"`},
		"Referrer-Policy":         {"no-referrer"},
		"X-Content-Type-Options":  {"nosniff"},
	}
}

// showsInline reports whether a type is served inline, given the requested disposition, which may be empty.
func showsInline(mediaType, requested string) bool {
	switch mediaType {
	case "image/jpeg", "image/png", "image/apng", "image/gif", "image/webp", "image/avif", "image/bmp", "image/tiff", "image/heic":
		return requested != attachment
	case pdfType, "application/json", "text/plain":
		return requested == inline
	}

	isPlayable := strings.HasPrefix(mediaType, "audio/") || strings.HasPrefix(mediaType, "video/")
	return isPlayable && requested != attachment
}

var (
	// servedTypePattern excludes multipart and message types, which can embed a page, and lists, of which browsers use the last entry.
	servedTypePattern = regexp.MustCompile(`^((?:application|audio|font|image|model|text|video)/[a-z0-9][a-z0-9.+_-]{0,126})(?:; ?charset=[a-z0-9_-]{1,40})?$`)
	// markupPattern matches the types that a browser can render as a document with scripts.
	markupPattern = regexp.MustCompile(`[/+](x?html|xml|xslt?)$`)
)

// parseServedType validates a Content-Type that the application has chosen, and returns it in lower case. "" is valid.
func parseServedType(c *check.Fields, field, contentType string) string {
	contentType = strings.ToLower(contentType)
	match := servedTypePattern.FindStringSubmatch(contentType)
	switch {
	case contentType == "":
	case match == nil:
		c.Failf("%s %.64q: use a single media type such as text/css, with no parameter other than charset", field, contentType)
	case markupPattern.MatchString(match[1]):
		c.Failf("%s %.64q is not allowed, because HTML and XML can run scripts in a browser", field, contentType)
	}
	return contentType
}

// checkMaySetServedType returns an error if the client, or the cluster at its feature level, cannot change a file's served_type.
func (s *service) checkMaySetServedType(ref *state.Ref) error {
	if ref.User != "" {
		return serve.Errorf(serve.PermissionDenied, "a ticket cannot change served_type")
	}
	if !serve.AllHaveLevel(s.node, fsm.FileReviewLevel) {
		return fmt.Errorf("%w: served_type", fsm.ErrTooNew)
	}
	return nil
}

// baseName strips the directories from a name. It returns "" if nothing but dots remains.
func baseName(name string) string {
	name = name[strings.LastIndexAny(name, `/\`)+1:]
	if strings.Trim(name, ".") == "" {
		return ""
	}
	return name
}

// withExtension appends the extension of the detected type to name, unless name has an extension of that type or of the served type.
func withExtension(name, detected, served string) string {
	given := strings.ToLower(path.Ext(name))
	if slices.Contains(extensionsOf(detected), given) || slices.Contains(extensionsOf(served), given) {
		return name
	}
	return name + extensionsOf(detected)[0]
}

// extensionsOf returns the extensions of a type, the usual one first. It does not use the host's MIME table, so all nodes agree.
func extensionsOf(mediaType string) []string {
	switch mediaType {
	case "audio/ogg":
		return []string{".ogg", ".oga", ".opus"}
	case "image/apng":
		return []string{".png", ".apng"}
	case "image/heic", "image/heif":
		return []string{".heic", ".heif"}
	case "image/jpeg":
		return []string{".jpg", ".jpeg", ".jfif"}
	case "image/tiff":
		return []string{".tiff", ".tif", ".dng"}
	case "text/css":
		return []string{".css"}
	case "text/plain", "text/csv", "text/tab-separated-values": // detection cannot tell these apart reliably
		return []string{mimetype.Lookup(mediaType).Extension(), ".txt", ".csv", ".tsv", ".md", ".log"}
	case "video/mp4":
		return []string{".mp4", ".m4v", ".m4a"}
	}

	if known := mimetype.Lookup(mediaType); known != nil && known.Extension() != "" {
		return []string{known.Extension()}
	}
	return []string{".bin"}
}

// formatDisposition returns a Content-Disposition header. A name that is not ASCII also gets an ASCII fallback, for clients such as
// curl that ignore filename* (RFC 6266, appendix D).
func formatDisposition(disposition, name string) string {
	if name == "" {
		return disposition
	}

	fallback := asciiName(name)
	header := mime.FormatMediaType(disposition, map[string]string{"filename": fallback})
	if fallback != name {
		header += strings.TrimPrefix(mime.FormatMediaType(disposition, map[string]string{"filename": name}), disposition)
	}
	return header
}

// asciiName removes accents, and replaces all other characters outside ASCII with underscores.
func asciiName(name string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case r <= unicode.MaxASCII:
			return r
		case unicode.Is(unicode.Mn, r):
			return -1
		}
		return '_'
	}, norm.NFD.String(name))
}
