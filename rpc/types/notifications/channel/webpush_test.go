package channel

import (
	"bytes"
	"crypto/ecdh"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

// The values are the example in RFC 8291, section 5 and appendix A.
func TestWebPushEncryptionMatchesRFC8291Example(t *testing.T) {
	decode := func(text string) []byte {
		b, err := DecodeKey(text)
		if err != nil {
			t.Fatal(err)
		}
		return b
	}

	senderKey, err := ecdh.P256().NewPrivateKey(decode("yfWPiYE-n46HLnH0KqZOF1fJJU3MYrct3AELtAQ-oRw"))
	if err != nil {
		t.Fatal(err)
	}

	receiver := decode("BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4")
	got, err := encrypt([]byte("When I grow up, I want to be a watermelon"), receiver, decode("BTBZMqHH6r4Tts7J_aSIgg"), senderKey, decode("DGv6ra1nlYgDCS1FRnbzlw"))

	want := decode("DGv6ra1nlYgDCS1FRnbzlwAAEABBBP4z9KsN6nGRTbVYI_c7VJSPQTBtkgcy27mlmlMoZIIgDll6e3vCYLocInmYWAmS6TlzAC8wEqKK6PBru3jl7A_yl95bQpu6cVPTpK4Mqgkf1CXztLVBSt2Ks3oZwbuwXPXLWyouBWLVWGNWQexSgSxsj_Qulcy4a-fN")
	if err != nil || !bytes.Equal(got, want) {
		t.Errorf("encrypt() = %x, %v, want %x", got, err, want)
	}
}

func TestAllowsEndpointEnforcesHostAllowlist(t *testing.T) {
	provider := &pb.Provider{Hosts: []string{"*.push.example", "gateway.example:8443", "127.0.0.1"}}
	for endpoint, want := range map[string]bool{
		"https://a.push.example/x": true, "https://A.PUSH.example:443/x": true, "https://gateway.example:8443/": true, "http://127.0.0.1:8090/": true,
		"https://evilpush.example/": false, "https://a.push.example:22/": false, "http://a.push.example/": false, "https://gateway.example/": false,
		"https://fcm.googleapis.com/x": false, "https://a.push.example@evil.example/": false, "https://[::1%25.push.example]/": false,
	} {
		if got := AllowsEndpoint(provider, endpoint); got != want {
			t.Errorf("AllowsEndpoint(%s) = %v, want %v", endpoint, got, want)
		}
	}

	if !AllowsEndpoint(nil, "https://web.push.apple.com/x") || AllowsEndpoint(nil, "http://127.0.0.1/") {
		t.Error("AllowsEndpoint without hosts: want Apple's push service allowed and loopback rejected")
	}
}
