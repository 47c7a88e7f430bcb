package channel

import (
	"encoding/hex"
	"fmt"
	netmail "net/mail"
	"regexp"
	"strings"
)

// Extras is the content of a message besides its texts. Every field is optional, and is set only for the channels that use it.
type Extras struct {
	// Link is what the message opens, and Data is for the receiving app. Push, the inbox and webhooks use them.
	Link string
	Data map[string]string

	// Image is the URL of a push message's picture, Sound the name of its sound, and Badge the number on the app's icon.
	Image, Sound string
	Badge        *uint32

	// From replaces the provider's sender in a mail's header, but not in its envelope.
	From, ReplyTo *netmail.Address
	// Headers are further headers of a mail. Their names have passed CheckHeaderName, and their values have no control characters.
	Headers map[string]string
}

// reservedDataName matches the names that Holdfast, APNs or FCM use beside the data in a push message. FCM rejects a message whose
// data has one of its names.
var reservedDataName = regexp.MustCompile(`^(?i:job_id|link|image|aps|from|message_type|notification|collapse_key|fcm_options|(google|gcm).*)$`)

// CheckDataName returns an error if a name cannot be used in Extras.Data.
func CheckDataName(name string) error {
	if reservedDataName.MatchString(name) {
		return fmt.Errorf("%q is reserved in push messages: choose another name", name)
	}
	return nil
}

var headerName = regexp.MustCompile(`^[A-Za-z][A-Za-z0-9_-]*$`)

// reservedHeader matches the headers that a template must not set.
var reservedHeader = regexp.MustCompile(`^(?i:` + strings.Join([]string{
	// Holdfast sets these.
	`from|reply-to|to|subject|date|message-id|mime-version|auto-submitted|content-.*|list-unsubscribe.*|(x-)?holdfast-.*`,
	// These name other senders or recipients. Relays that act on them would bypass opt-outs and suppressions.
	`sender|cc|bcc|resent-.*|x-smtpapi|x-msys-api|x-mc-bccaddress`,
	// Mail servers add these, and receivers trust them.
	`return-path|delivered-to|received.*|dkim-signature|arc-.*|authentication-results`,
}, "|") + `)$`)

// CheckHeaderName returns an error if a name cannot be used in Extras.Headers.
func CheckHeaderName(name string) error {
	switch {
	case !headerName.MatchString(name):
		return fmt.Errorf("%q is not the name of a header, such as X-Campaign", name)
	case reservedHeader.MatchString(name):
		return fmt.Errorf("the header %s is reserved for Holdfast and mail servers", name)
	}
	return nil
}

// ParseMailbox parses one address with an optional display name, and converts its domain to ASCII.
func ParseMailbox(text string) (*netmail.Address, error) {
	const maxBytes = 256 // even when encoded, the mailbox then fits on one header line

	mailbox, err := netmail.ParseAddress(text)
	if err == nil {
		mailbox.Address, err = MailAddress(mailbox.Address)
	}
	if err != nil || len(text) > maxBytes {
		return nil, fmt.Errorf(`must be one address of up to %d bytes, such as "Shop <shop@example.com>"`, maxBytes)
	}
	return mailbox, nil
}

// object is a JSON object.
type object = map[string]any

// setIfPresent sets a member of o, unless the value is zero.
func setIfPresent[T comparable](o object, name string, value T) {
	var zero T
	if value != zero {
		o[name] = value
	}
}

// customKeys returns the members that an app receives from APNs or FCM besides the alert. Both services take flat strings.
func customKeys(m *Message) object {
	keys := object{"job_id": m.JobID}
	setIfPresent(keys, "link", m.Link)
	setIfPresent(keys, "image", m.Image)
	for name, value := range m.Data {
		keys[name] = value
	}
	return keys
}

// apsOf returns Apple's aps dictionary without the alert.
func apsOf(m *Message) object {
	aps := object{}
	setIfPresent(aps, "sound", m.Sound)
	setIfPresent(aps, "badge", m.Badge)
	if m.Image != "" {
		aps["mutable-content"] = 1 // starts the app's notification service extension, which downloads the image
	}
	return aps
}

// apnsPayload returns the body of a request to APNs.
func apnsPayload(m *Message) []byte {
	aps := apsOf(m)
	aps["alert"] = object{"title": m.Title, "body": m.Body}

	payload := customKeys(m)
	payload["aps"] = aps
	return marshal(payload)
}

// webPushPayload returns the JSON that a service worker receives. It can be passed to showNotification as its options, in which
// "badge" would be the URL of an icon. The number is therefore called app_badge, as in Declarative Web Push.
func webPushPayload(m *Message) []byte {
	payload := object{"job_id": m.JobID, "title": m.Title, "body": m.Body}
	setIfPresent(payload, "link", m.Link)
	setIfPresent(payload, "image", m.Image)
	setIfPresent(payload, "sound", m.Sound)
	setIfPresent(payload, "app_badge", m.Badge)
	if len(m.Data) > 0 {
		payload["data"] = m.Data
	}
	return marshal(payload)
}

// fcmPayload returns the members of an FCM v1 message that count toward its size limit.
func fcmPayload(m *Message) object {
	notification := object{"title": m.Title, "body": m.Body}
	setIfPresent(notification, "image", m.Image)

	data := customKeys(m)
	delete(data, "image") // FCM has a field for it
	return object{"notification": notification, "data": data}
}

// fcmMessage returns an FCM v1 message. A token can belong to any platform, so the message has the options for each.
func fcmMessage(m *Message) object {
	// With the tag and the collapse id, a device shows a repeated message only once.
	id := hex.EncodeToString(m.ID[:])

	priority := "NORMAL"
	if m.Priority >= 4 {
		priority = "HIGH"
	}
	android := object{"tag": id}
	setIfPresent(android, "sound", m.Sound)
	setIfPresent(android, "notification_count", m.Badge)

	apple := object{"headers": object{"apns-collapse-id": id, "apns-expiration": fmt.Sprint(m.Expires.Unix())}}
	if aps := apsOf(m); len(aps) > 0 {
		apple["payload"] = object{"aps": aps}
	}
	if m.Image != "" {
		apple["fcm_options"] = object{"image": m.Image}
	}

	message := fcmPayload(m)
	message["token"] = m.Address
	message["android"] = object{"priority": priority, "ttl": fmt.Sprint(secondsLeft(m), "s"), "notification": android}
	message["apns"] = apple
	if strings.HasPrefix(m.Link, "https://") { // FCM accepts no other links here
		message["webpush"] = object{"fcm_options": object{"link": m.Link}}
	}
	return message
}
