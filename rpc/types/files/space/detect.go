package space

import (
	"bytes"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/gabriel-vasile/mimetype"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
)

// Hints are what an uploader says about a file. They only choose among the types that the content could have.
type Hints struct {
	Name string
	// DeclaredType is a media type, which may have parameters.
	DeclaredType string
}

// DetectType returns the media type of a file that begins with head, without parameters. Content often fits several types. If the space
// does not allow the most likely one, DetectType returns another that it does allow, if there is one. s may be nil.
func DetectType(s *pb.FileSpace, head []byte, hints Hints) string {
	detected := detect(head)
	likeliest := baseType(detected.String())
	if s == nil {
		return likeliest
	}

	for _, candidate := range slices.Concat([]string{likeliest}, narrowerTypes(likeliest, head, hints), broaderTypes(detected)) {
		if Allows(s, candidate) {
			return candidate
		}
	}
	return likeliest
}

// markupPrologue matches the comment or document type at the start of HTML or SVG, and svgStart the start of SVG after any comments.
var (
	markupPrologue = regexp.MustCompile(`(?i)^\x{FEFF}?\s*<!(--|doctype\s)`)
	svgStart       = regexp.MustCompile(`(?i)^\x{FEFF}?\s*(<!--([^-]|-[^-])*-->\s*)*<(!doctype\s+)?svg[\s>]`)
)

// detect returns the most likely type of a file. It adds the cases that the detector misses.
func detect(head []byte) *mimetype.MIME {
	detected := mimetype.Detect(head)
	isText := strings.HasPrefix(detected.String(), "text/")
	switch {
	case isText && svgStart.Match(head):
		return mimetype.Lookup("image/svg+xml")
	case isText && markupPrologue.Match(head):
		return mimetype.Lookup("text/html")
	case bytes.HasPrefix(head, []byte("\xc5\xd0\xd3\xc6")): // EPS with a preview image
		return mimetype.Lookup("application/postscript")
	}
	return detected
}

// baseType returns a media type in lower case and without parameters.
func baseType(mediaType string) string {
	base, _, _ := strings.Cut(mediaType, ";")
	return strings.ToLower(strings.TrimSpace(base))
}

const (
	audioWebM    = "audio/webm"
	officeXML    = "application/vnd.openxmlformats-officedocument."
	openDocument = "application/vnd.oasis.opendocument."
)

// refinement is a type that the first bytes of a file may not reveal, with its file name extension.
type refinement struct{ mediaType, extension string }

// refinements lists what a file of a detected type may really be. It must not lead from a type that runs code.
var refinements = map[string][]refinement{
	"text/plain":                {{"text/csv", ".csv"}, {"text/tab-separated-values", ".tsv"}, {"message/rfc822", ".eml"}, {"text/javascript", ".js"}},
	"text/csv":                  {{"text/tab-separated-values", ".tsv"}},
	"text/tab-separated-values": {{"text/csv", ".csv"}},
	"application/x-ole-storage": {
		{"application/msword", ".doc"}, {"application/vnd.ms-excel", ".xls"}, {"application/vnd.ms-powerpoint", ".ppt"},
		{"application/vnd.ms-publisher", ".pub"}, {"application/vnd.ms-outlook", ".msg"},
	},
	"application/zip": {
		{officeXML + "wordprocessingml.document", ".docx"}, {officeXML + "spreadsheetml.sheet", ".xlsx"},
		{officeXML + "presentationml.presentation", ".pptx"}, {"application/epub+zip", ".epub"},
		{openDocument + "text", ".odt"}, {openDocument + "spreadsheet", ".ods"}, {openDocument + "presentation", ".odp"},
	},
	"application/ogg": {{"audio/ogg", ".ogg"}, {"audio/ogg", ".oga"}, {"audio/ogg", ".opus"}, {"video/ogg", ".ogv"}},
	"video/mp4":       {{"audio/mp4", ".m4a"}, {"audio/x-m4a", ".m4a"}, {"audio/mp4", ".m4b"}, {"video/x-m4v", ".m4v"}},
	"video/webm":      {{audioWebM, ".weba"}, {"video/matroska", ".mkv"}},
	"video/matroska":  {{"video/webm", ".webm"}},
	"video/x-ms-asf":  {{"audio/x-ms-wma", ".wma"}},
}

// narrowerTypes returns the other types that a file of the detected type has, according to its codecs or the hints.
func narrowerTypes(detected string, head []byte, hints Hints) (types []string) {
	// The detector knows only some HTML tags, and takes others for text.
	if bytes.HasPrefix(bytes.TrimSpace(head), []byte("<")) {
		return nil
	}

	// Browsers record audio in video containers, and such a recording has no name of its own.
	has := func(marker string) bool { return bytes.Contains(head, []byte(marker)) }
	switch detected {
	case "video/webm":
		hasVideo := has("V_VP") || has("V_AV1") || has("V_MPEG")
		if !hasVideo && (has("A_OPUS") || has("A_VORBIS")) {
			types = append(types, audioWebM)
		}
	case "video/mp4":
		if has("soun") && !has("vide") {
			types = append(types, "audio/mp4")
		}
	case "audio/mp4", "audio/x-m4a": // two names for one format
		types = append(types, "audio/mp4", "audio/x-m4a")
	case "image/heic": // HEIF with one particular codec
		types = append(types, "image/heif")
	case "image/heif": // the major brand is generic, so the codec is among the compatible brands
		if has("heic") || has("heix") {
			types = append(types, "image/heic")
		}
	}

	extension := strings.ToLower(path.Ext(hints.Name))
	for _, r := range refinements[detected] {
		if r.extension == extension || r.mediaType == baseType(hints.DeclaredType) {
			types = append(types, r.mediaType)
		}
	}
	return types
}

// activeTypes can run code, so they never pass as the more general type that they are built on, such as plain text or ZIP.
var activeTypes = []string{
	"text/html", "application/xhtml+xml", "image/svg+xml", "text/xml",
	"text/javascript", "text/x-php", "text/x-lua", "text/x-perl", "text/x-python", "text/x-ruby", "text/x-shellscript", "text/x-tcl",
	"application/java-archive", "application/vnd.android.package-archive", "application/x-ms-installer",
}

// broaderTypes returns the types of which the detected type is a special case, such as image/png for an animated PNG.
func broaderTypes(detected *mimetype.MIME) (types []string) {
	for child := detected; !slices.Contains(activeTypes, baseType(child.String())); child = child.Parent() {
		parent := child.Parent()
		if parent == nil || parent.Parent() == nil { // the root, application/octet-stream, would admit everything
			break
		}

		// HEIC images and M4A audio use the container of MP4, but are not videos.
		if parent.Is("video/mp4") && !strings.HasPrefix(child.String(), "video/") {
			break
		}
		types = append(types, baseType(parent.String()))
	}
	return types
}
