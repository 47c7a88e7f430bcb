package notifications

import (
	"context"
	"iter"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// ProfileConfig holds the addresses and the properties of a user. All fields are optional.
type ProfileConfig struct {
	Email string
	// Phone has the form "+4930123456".
	Phone string
	// VoicePhone is the number for calls, if it differs from Phone.
	VoicePhone string
	// Zone is an IANA time zone such as "Europe/Berlin". The default is UTC.
	Zone string
	// Language is a tag such as "de", which selects the content of templates.
	Language string
	// Attributes are for [Service.SendWhere], and for the function attribute in templates. There can be up to 32.
	Attributes map[string]string
}

// Profile describes a recipient.
type Profile struct {
	UserID string
	ProfileConfig
	// Suppressed lists the channels on which the user's address is on the suppression list; see [Service.ListSuppressions].
	Suppressed []Channel
	Devices    []Device
}

func (c ProfileConfig) request(userID string) *notificationspb.Recipient {
	return &notificationspb.Recipient{
		UserId:     userID,
		Email:      c.Email,
		Phone:      c.Phone,
		VoicePhone: c.VoicePhone,
		Timezone:   c.Zone,
		Language:   c.Language,
		Attributes: c.Attributes,
	}
}

func profileOf(r *notificationspb.Recipient) *Profile {
	config := ProfileConfig{
		Email:      r.Email,
		Phone:      r.Phone,
		VoicePhone: r.VoicePhone,
		Zone:       r.Timezone,
		Language:   r.Language,
		Attributes: r.Attributes,
	}

	profile := &Profile{UserID: r.UserId, ProfileConfig: config, Suppressed: convertStrings[Channel](r.Suppressed)}
	for _, d := range r.Devices {
		profile.Devices = append(profile.Devices, Device{ID: d.DeviceId, Platform: Platform(d.Platform), Provider: d.Provider, Suppressed: d.Suppressed})
	}
	return profile
}

// PutProfile creates or replaces the profile of a user. It keeps the user's devices and preferences.
func (s *Service) PutProfile(ctx context.Context, userID string, config ProfileConfig) (*Profile, error) {
	recipient, err := s.api.PutProfile(ctx, config.request(userID))
	if err != nil {
		return nil, err
	}
	return profileOf(recipient), nil
}

// GetProfile returns the profile of a user, or client.ErrNotFound.
func (s *Service) GetProfile(ctx context.Context, userID string) (*Profile, error) {
	recipient, err := s.api.GetProfile(ctx, &notificationspb.RecipientRequest{UserId: userID})
	if err != nil {
		return nil, err
	}
	return profileOf(recipient), nil
}

// EraseUser deletes a user's profile, devices, preferences, notifications and inbox (GDPR's right to erasure). Erasing an unknown user is
// not an error.
func (s *Service) EraseUser(ctx context.Context, userID string) error {
	_, err := s.api.Erase(ctx, &notificationspb.RecipientRequest{UserId: userID})
	return err
}

// Platform is the kind of a device.
type Platform string

// The platforms.
const (
	IOS     Platform = "ios"
	Android Platform = "android"
	Web     Platform = "web"
)

// DeviceConfig says how to reach a device with push messages. It needs a Platform, and either a Token or a Subscription.
type DeviceConfig struct {
	Platform Platform
	// Provider is the name of a provider. The default is the first provider of the matching kind: apns for the token of an IOS device,
	// fcm for other tokens, and webpush for a subscription.
	Provider string
	// Token is the push token of an app.
	Token        string
	Subscription *Subscription
}

// Subscription is a Web Push subscription. It can be decoded from the JSON of a browser's PushSubscription.
type Subscription struct {
	Endpoint string           `json:"endpoint"`
	Keys     SubscriptionKeys `json:"keys"`
}

// SubscriptionKeys are the encryption keys of a [Subscription], in base64url.
type SubscriptionKeys struct {
	P256DH string `json:"p256dh"`
	Auth   string `json:"auth"`
}

// Device describes a registered device. The cluster never returns its token or subscription.
type Device struct {
	ID       string
	Platform Platform
	Provider string
	// Suppressed is true if the device is on the suppression list, usually because its provider has reported the token as dead.
	Suppressed bool
}

// PutDevice registers a device for push messages. If its token is registered to another user, that registration is removed. A user can
// have 20 devices, and registering another evicts the oldest.
func (s *Service) PutDevice(ctx context.Context, userID, deviceID string, config DeviceConfig) error {
	req := &notificationspb.PushDevice{
		UserId:   userID,
		DeviceId: deviceID,
		Platform: string(config.Platform),
		Provider: config.Provider,
		Token:    config.Token,
	}
	if sub := config.Subscription; sub != nil {
		keys := &notificationspb.PushKeys{P256Dh: sub.Keys.P256DH, Auth: sub.Keys.Auth}
		req.Subscription = &notificationspb.PushSubscription{Endpoint: sub.Endpoint, Keys: keys}
	}

	_, err := s.api.PutDevice(ctx, req)
	return err
}

// DeleteDevice removes a device. Deleting a missing device is not an error.
func (s *Service) DeleteDevice(ctx context.Context, userID, deviceID string) error {
	_, err := s.api.DeleteDevice(ctx, &notificationspb.PushDeviceRequest{UserId: userID, DeviceId: deviceID})
	return err
}

// Any is the wildcard for the Category or the Channel of a [Preference].
const Any = notificationspb.Any

// Preference holds a user's settings for a category of templates and a channel. Each setting comes from the most specific preference
// that sets it: category and channel, then category, then channel, then [Any] for both.
type Preference struct {
	Category string
	Channel  Channel
	// Enabled is false for an opt-out. If no preference sets it, the channel is enabled.
	Enabled *bool
	// QuietHoursStart and QuietHoursEnd are times such as "22:00" in the user's time zone. Notifications wait from the start until the
	// end. Equal times mean no quiet hours.
	QuietHoursStart, QuietHoursEnd string
	// FrequencyCap is the maximum number of messages in any 24 hours, up to 1000. 0 means that this preference sets no cap.
	FrequencyCap uint32
}

func (p Preference) message() *notificationspb.Preference {
	m := &notificationspb.Preference{Category: p.Category, Channel: string(p.Channel), Enabled: p.Enabled}

	// Absent settings keep the stored ones. Without Enabled they are always sent, or the request would delete a stored opt-out.
	if p.Enabled == nil || p.QuietHoursStart != "" || p.QuietHoursEnd != "" || p.FrequencyCap != 0 {
		m.Settings = &notificationspb.PreferenceSettings{
			QuietHoursStart: p.QuietHoursStart,
			QuietHoursEnd:   p.QuietHoursEnd,
			FrequencyCap:    p.FrequencyCap,
		}
	}
	return m
}

func preferencesOf(resp *notificationspb.Preferences) (preferences []*Preference) {
	for _, category := range resp.GetPreferences() {
		for _, p := range category.Channels {
			preferences = append(preferences, &Preference{
				Category:        category.Category,
				Channel:         Channel(p.Channel),
				Enabled:         new(p.Enabled),
				QuietHoursStart: p.Settings.GetQuietHoursStart(),
				QuietHoursEnd:   p.Settings.GetQuietHoursEnd(),
				FrequencyCap:    p.Settings.GetFrequencyCap(),
			})
		}
	}
	return preferences
}

// PutPreferences updates the preferences with the given categories and channels, and keeps all others. Every delivery that starts after
// it returns respects the new preferences.
//
// A nil Enabled keeps the stored value, so changing a cap never undoes an opt-out. A preference that sets only Enabled keeps the stored
// quiet hours and cap. Any other preference replaces both, so one with only a category and a channel clears them.
func (s *Service) PutPreferences(ctx context.Context, userID string, preferences ...Preference) error {
	req := &notificationspb.PutPreferencesRequest{UserId: userID}
	for _, p := range preferences {
		req.Preferences = append(req.Preferences, p.message())
	}

	_, err := s.api.PutPreferences(ctx, req)
	return err
}

// DeletePreference removes a preference, including its opt-out. Deleting a missing preference is not an error.
func (s *Service) DeletePreference(ctx context.Context, userID, category string, channel Channel) error {
	removal := &notificationspb.Preference{Category: category, Channel: string(channel)}
	_, err := s.api.PutPreferences(ctx, &notificationspb.PutPreferencesRequest{UserId: userID, Preferences: []*notificationspb.Preference{removal}})
	return err
}

// ListPreferences yields the preferences of a user, ordered by category and channel. Enabled is never nil: it is the effective value,
// which may come from a more general preference. Putting it back makes it the preference's own value.
func (s *Service) ListPreferences(ctx context.Context, userID string) iter.Seq2[*Preference, error] {
	return conn.Unpaginated(func() ([]*Preference, error) {
		resp, err := s.api.GetPreferences(ctx, &notificationspb.RecipientRequest{UserId: userID})
		return preferencesOf(resp), err
	})
}
