package blobs

import (
	"errors"
	"net/url"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Type registers the --bucket and --bucket-keep flags with the node. It has no API and no state machine.
var Type = serve.Type{
	Options: func() serve.Options { return Defaults() },
	Open: func(env serve.Env) (*serve.Service, error) {
		if OptionsOf(env).Bucket != "" && !env.Cipher.Encrypts() {
			env.Log.Warn("objects in the bucket are not encrypted, and --encryption-keys does not cover them: give all nodes the same --session-keys")
		}
		return &serve.Service{}, nil
	},
}

// OptionsOf returns a node's settings for blobs.
func OptionsOf(env serve.Env) *Flags { return serve.OptionsOf(env, Defaults) }

// Flags are a node's settings for blobs.
type Flags struct {
	// Bucket is empty if new blobs are stored in the cluster.
	Bucket string
	// Keep is how long an object stays in the bucket after its blob is deleted, so that backups can still refer to it.
	Keep time.Duration
}

// Defaults returns the default settings.
func Defaults() *Flags { return &Flags{Keep: 7 * 24 * time.Hour} }

// AddFlags implements serve.Options.
func (o *Flags) AddFlags(f *pflag.FlagSet) {
	f.StringVar(&o.Bucket, "bucket", o.Bucket, "S3 bucket for the bytes of new files, flushed activity events and old samples of metrics, as s3://NAME/PREFIX?endpoint=URL&region=REGION, with credentials in the usual AWS_ variables; the same on all nodes")
	f.DurationVar(&o.Keep, "bucket-keep", o.Keep, "how long the objects of deleted files stay in the bucket; older backups lack their bytes")
	serve.MarkClusterWide(f, "bucket", "bucket-keep")
}

// Check implements serve.Options.
func (o *Flags) Check() error {
	if o.Keep < 0 {
		return errors.New("--bucket-keep must not be negative")
	}
	if o.Bucket == "" {
		return nil
	}

	_, err := parseLocation(o.Bucket)
	return err
}

// Listeners implements serve.Options.
func (*Flags) Listeners() []serve.Listener { return nil }

// location is the parsed value of --bucket.
type location struct {
	name, prefix, region string
	endpoint             *url.URL
}

var errLocation = errors.New("--bucket must look like s3://NAME/PREFIX?endpoint=https://HOST:PORT&region=REGION, where only NAME is required; " +
	"credentials belong into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")

func parseLocation(text string) (location, error) {
	u, err := url.Parse(text)
	if err != nil || u.Scheme != "s3" || u.Host == "" || u.User != nil || u.Port() != "" || u.Fragment != "" {
		return location{}, errLocation
	}

	query, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return location{}, errLocation
	}

	l := location{name: u.Host, prefix: strings.Trim(u.Path, "/"), endpoint: &url.URL{Scheme: "https", Host: "s3.amazonaws.com"}}
	for name, values := range query {
		switch {
		case len(values) == 1 && name == "region":
			l.region = values[0]
		case len(values) == 1 && name == "endpoint":
			l.endpoint, err = url.Parse(strings.TrimSuffix(values[0], "/"))
		default:
			return location{}, errLocation
		}
	}

	if err != nil || (l.endpoint.Scheme != "http" && l.endpoint.Scheme != "https") {
		return location{}, errLocation
	}
	if onlyHost := (url.URL{Scheme: l.endpoint.Scheme, Host: l.endpoint.Host}); l.endpoint.Host == "" || *l.endpoint != onlyHost {
		return location{}, errLocation
	}
	return l, nil
}
