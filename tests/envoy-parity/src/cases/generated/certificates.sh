#!/bin/sh
# Creates certificates in the current directory, in the ways that Istio's tasks, OpenSSL and cert-manager do.
set -eu

ca() {
  openssl req -x509 -nodes -days 2 -newkey rsa:2048 -subj "/O=example Inc./CN=$1" -keyout "$1.key" -out "$1.crt"
}

# Usage: issue NAME ISSUER EXTENSIONS KEY_COMMAND...
issue() {
  name=$1 issuer=$2
  printf '%b' "$3" > "$name.ext"
  shift 3
  openssl "$@" > "$name.key"
  openssl req -new -key "$name.key" -subj "/O=a, b/CN=oracle.test/OU=$name" -out "$name.csr"
  set --
  [ -s "$name.ext" ] && set -- -extfile "$name.ext"
  serial=$((serial + 1))
  openssl x509 -req -days "$days" -CA "$issuer.crt" -CAkey "$issuer.key" -set_serial "$serial" -in "$name.csr" -out "$name.crt" "$@"
}

serial=250 days=2
names='subjectAltName=DNS:oracle.test,URI:spiffe://a/b,email:a@oracle.test,IP:192.0.2.7\n'
p256='ecparam -genkey -noout -name prime256v1'
ca ca
ca other
# shellcheck disable=SC2086
{
  issue version-1 ca '' genrsa 2048
  issue pkcs1 ca "${names}keyUsage=critical,digitalSignature,keyEncipherment\nbasicConstraints=critical,CA:FALSE" genrsa -traditional 2048
  issue p256 ca "$names" $p256
  issue p384 ca "$names" genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384
  issue marked-as-ca ca "${names}basicConstraints=critical,CA:TRUE" $p256
  issue server-only ca "${names}extendedKeyUsage=serverAuth" $p256
  issue client-only ca "${names}extendedKeyUsage=clientAuth" $p256
  issue revoked ca "$names" $p256
  issue revoked-version-1 ca '' $p256
  issue untrusted other "$names" $p256
  issue untrusted-version-1 other '' $p256
  issue intermediate ca 'basicConstraints=critical,CA:TRUE' $p256
  issue chain intermediate "$names" $p256
  issue issued-by-leaf pkcs1 "$names" $p256
  issue issued-by-version-1 version-1 '' $p256
  days=-1
  issue expired ca "$names" $p256
  issue expired-version-1 ca '' $p256
}
cat intermediate.crt >> chain.crt
cat pkcs1.crt >> issued-by-leaf.crt
cat version-1.crt >> issued-by-version-1.crt
openssl req -x509 -nodes -days 2 -newkey rsa:2048 -subj /CN=oracle.test -addext subjectAltName=DNS:oracle.test \
  -keyout self-signed.key -out self-signed.crt

touch index
printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=2\n' > ca.cnf
for name in revoked revoked-version-1; do
  openssl ca -config ca.cnf -keyfile ca.key -cert ca.crt -revoke "$name.crt"
done
openssl ca -config ca.cnf -keyfile ca.key -cert ca.crt -gencrl -out ca.crl
cat ca.crt self-signed.crt > trusted.crt
