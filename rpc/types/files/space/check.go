package space

import (
	"cmp"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/gabriel-vasile/mimetype"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

const (
	maxName = 200
	// The default and maximum values of max_bytes. If its parts are full-size, the largest file needs half of the parts allowed per file.
	defaultMaxBytes, maxFileBytes = 10 << 30, 256 << 30
	maxTypes, maxSteps, maxImages = 100, 8, 16
	maxPixels                     = 8192
	maxDays                       = 36_500
)

func builtInSteps() []string { return []string{pb.Scan, pb.Image, pb.Video, pb.Text} }

// CheckName validates the name of a space. It must not contain a wildcard, because tickets use it as a grant pattern.
func CheckName(name string) error {
	if strings.Contains(name, "*") {
		return serve.Invalidf("space must not contain *")
	}
	return check.Name("space", name, maxName)
}

var labelPattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

// CheckLabel validates the name of a processing step or of a derived file. what names the field in the error.
func CheckLabel(what, name string) error {
	if !labelPattern.MatchString(name) {
		return serve.Invalidf("%s %.64q: use up to 64 letters, digits, dots, dashes and underscores, and begin with a letter or digit", what, name)
	}
	return nil
}

// normalize checks a space and brings its fields into their canonical form.
func normalize(s *pb.FileSpace) error {
	var c check.Fields
	c.Between("max_bytes", float64(s.GetMaxBytes()), 1, maxFileBytes)
	c.Between("quota_bytes", float64(s.GetQuotaBytes()), 0, quota.MaxBytes)
	c.Between("owner_quota_bytes", float64(s.GetOwnerQuotaBytes()), 0, quota.MaxBytes)
	c.Between("expire_days", float64(s.GetExpireDays()), 0, maxDays)
	c.AtMost("types", len(s.Types), maxTypes, "entries")
	c.AtMost("steps", len(s.Steps), maxSteps, "entries")
	c.AtMost("images", len(s.Images), maxImages, "entries")

	if c.Err != nil {
		return c.Err
	}

	for i, t := range s.Types {
		var err error
		s.Types[i], err = NormalizeType(t)
		c.Add(err)
	}

	for i, step := range s.Steps {
		c.Add(CheckLabel("step", step))
		if step == pb.Digest || slices.Contains(s.Steps[:i], step) {
			c.Failf("steps has %.64s twice, or has digest, which joined files get by themselves", step)
		}
	}

	for i, step := range s.RequiredSteps {
		if !slices.Contains(s.Steps, step) || slices.Contains(s.RequiredSteps[:i], step) {
			c.Failf("required_steps has %.64q, which is not in steps or is listed twice", step)
		}
	}

	normalizeImages(&c, s.Images)
	checkStorageClass(&c, s.GetStorageClass())
	checkURLs(&c, s)
	return c.Err
}

// NormalizeType validates a media type or a pattern such as image/*, and returns its canonical form. Only types that can be detected from
// a file's content are valid.
func NormalizeType(name string) (string, error) {
	name = strings.ToLower(name)
	if family, isPattern := strings.CutSuffix(name, "/*"); isPattern && slices.Contains([]string{"application", "audio", "font", "image", "model", "text", "video"}, family) {
		return name, nil
	}

	if name == audioWebM { // the detector only knows it as an alias of video/webm
		return name, nil
	}
	if known := mimetype.Lookup(name); known != nil {
		normal, _, _ := strings.Cut(known.String(), ";")
		return normal, nil
	}
	return "", serve.Invalidf("the type %.64q cannot be recognized in the bytes of a file: use one such as image/jpeg, application/pdf or video/*", name)
}

// Allows reports whether a space accepts files of a type.
func Allows(s *pb.FileSpace, contentType string) bool {
	family, _, _ := strings.Cut(contentType, "/")
	return len(s.Types) == 0 || slices.Contains(s.Types, contentType) || slices.Contains(s.Types, family+"/*")
}

func normalizeImages(c *check.Fields, images []*pb.ImageSize) {
	names := make(map[string]bool)
	for _, size := range images {
		size.ProtoReflect().SetUnknown(nil)
		c.Add(CheckLabel("the name of an image", size.Name))
		c.Between("the width of an image", float64(size.Width), 0, maxPixels)
		c.Between("the height of an image", float64(size.Height), 0, maxPixels)

		extension := path.Ext(size.Name)
		size.Format = cmp.Or(size.Format, map[string]string{".png": "png", ".webp": "webp"}[extension], "jpeg")
		c.Add(check.OneOf("the format of an image is", size.Format, "jpeg", "png", "webp"))
		if slices.Contains([]string{".avif", ".gif", ".heic"}, extension) || (extension == ".webp" && size.Format != "webp") {
			c.Failf("the image %.64s would have the format %.16s: change its extension", size.Name, size.Format)
		}

		if size.Crop && (size.Width == 0 || size.Height == 0) {
			c.Failf("the image %.64s has crop, so it needs both width and height", size.Name)
		}
		if names[size.Name] {
			c.Failf("images has %.64s twice", size.Name)
		}
		names[size.Name] = true
	}
}

// checkImageLevel rejects WebP and cropping during a rolling upgrade, because an older node would drop or reject these settings the next
// time that it changes the space.
func checkImageLevel(node serve.Node, images []*pb.ImageSize) error {
	isNew := func(size *pb.ImageSize) bool { return size.Crop || size.Format == "webp" }
	if slices.ContainsFunc(images, isNew) && !serve.AllHaveLevel(node, fsm.FileReviewLevel) {
		return fsm.ErrTooNew
	}
	return nil
}

func checkStorageClass(c *check.Fields, class string) {
	switch {
	case class == "":
	case strings.EqualFold(class, "GLACIER"), strings.EqualFold(class, "DEEP_ARCHIVE"):
		c.Failf("objects of the storage_class %s cannot be read at once: use another, such as GLACIER_IR", class)
	default:
		c.Add(CheckLabel("storage_class", class))
	}
}

func checkURLs(c *check.Fields, s *pb.FileSpace) {
	if url := s.GetCdnUrl(); url != "" {
		url = strings.TrimRight(url, "/")
		s.CdnUrl = &url
		c.Text("cdn_url", url)
		if _, err := webhook.ParseURL(url); err != nil || strings.ContainsAny(url, "? ") {
			c.Failf("cdn_url must be an http or https URL without user, query and fragment")
		}
		if !s.GetPublic() {
			c.Failf("cdn_url needs a public space: make the space public, or set cdn_url to an empty string")
		}
	}

	if s.GetWebhookUrl() != "" {
		c.Add(serve.CheckLongText("webhook_url", s.GetWebhookUrl(), 1024))
		if err := webhook.CheckURL(s.GetWebhookUrl()); err != nil {
			c.Failf("webhook_url: %v", err)
		}
	}

	if s.WebhookSecret == "" {
		return
	}
	if _, err := webhook.ParseSecret(s.WebhookSecret); err != nil || s.GetWebhookUrl() == "" {
		c.Failf("webhook_secret needs a webhook_url, and must be whsec_ followed by 24 to 64 bytes in base64")
	}
}
