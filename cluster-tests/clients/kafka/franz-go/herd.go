package main

import (
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

func mac(key []byte, text string) []byte {
	sum := hmac.New(sha256.New, key)
	sum.Write([]byte(text))
	return sum.Sum(nil)
}

// call sends a Kafka request, and returns the response from its byte 12 on.
func call(connection net.Conn, key, version byte, body []byte) (string, error) {
	frame := binary.BigEndian.AppendUint32(nil, uint32(len(body)+10))
	frame = append(append(frame, 0, key, 0, version, 0, 0, 0, 0, 255, 255), body...)
	var size uint32
	if _, err := connection.Write(frame); err != nil {
		return "", err
	}
	if err := binary.Read(connection, binary.BigEndian, &size); err != nil {
		return "", err
	}
	response := make([]byte, size)
	if _, err := io.ReadFull(connection, response); err != nil {
		return "", err
	}
	if response[4] != 0 || response[5] != 0 {
		check(fmt.Errorf("the login is refused: %q", response))
	}
	return string(response[12:]), nil
}

var derivation sync.Once
var clientKey []byte

// logIn logs in by SCRAM-SHA-256. All connections share the derived key.
func logIn(connection net.Conn, user, password string) error {
	authenticate := func(text string) (string, error) {
		return call(connection, 36, 0, append(binary.BigEndian.AppendUint32(nil, uint32(len(text))), text...))
	}
	if _, err := call(connection, 17, 1, []byte("\x00\x0dSCRAM-SHA-256")); err != nil {
		return err
	}
	first := "n=" + user + ",r=" + rand.Text()
	challenge, err := authenticate("n,," + first)
	if err != nil {
		return err
	}
	fields := strings.Split(challenge, ",")
	derivation.Do(func() {
		salt, _ := base64.StdEncoding.DecodeString(fields[1][2:])
		iterations, _ := strconv.Atoi(fields[2][2:])
		salted, _ := pbkdf2.Key(sha256.New, password, salt, iterations, sha256.Size)
		clientKey = mac(salted, "Client Key")
	})
	stored, final := sha256.Sum256(clientKey), "c=biws,"+fields[0]
	proof := mac(stored[:], first+","+challenge+","+final)
	subtle.XORBytes(proof, proof, clientKey)
	_, err = authenticate(final + ",p=" + base64.StdEncoding.EncodeToString(proof))
	return err
}

// herd is many clients of one user: `member herd FOLDER COUNT FIRST_NODE OTHER_NODE…`. All log in at the first node at once,
// and at the others when that one has closed their connections. After each of the two, it prints the number of retries.
func herd(folder, number string, nodes []string) {
	count, _ := strconv.Atoi(number)
	authorities, _ := os.ReadFile(folder + "/ca.crt")
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(authorities)
	login, _ := os.ReadFile(folder + "/login")
	user, password, _ := strings.Cut(strings.TrimSpace(string(login)), ":")
	var retries atomic.Int64
	// Like Kafka's clients, it tries again after a second if the node closes the connection.
	arrive := func(node string) net.Conn {
		for ; ; time.Sleep(time.Second) {
			if connection, err := tls.Dial("tcp", node, config); err == nil {
				if logIn(connection, user, password) == nil {
					return connection
				}
				connection.Close()
			}
			retries.Add(1)
		}
	}
	arrived := make(chan net.Conn)
	for index := range count {
		go func() {
			first := arrive(nodes[0])
			arrived <- first
			first.Read(make([]byte, 1))
			first.Close()
			arrived <- arrive(nodes[1+index%(len(nodes)-1)])
		}()
	}
	// A connection without a reference would be closed.
	var open []net.Conn
	for range 2 {
		for range count {
			open = append(open, <-arrived)
		}
		fmt.Println(retries.Swap(0))
	}
}
