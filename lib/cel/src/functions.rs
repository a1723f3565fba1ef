//! Declarations of the CEL functions and operators, with their overloads.

use std::sync::LazyLock;

use super::library::{self, Operation};
use super::types::Type;

/// One signature of a function.
#[derive(Debug)]
pub struct Overload {
    pub name: &'static str,
    /// True if called as `target.name(...)`. The target is then the first argument.
    pub member: bool,
    pub arguments: Vec<Type>,
    pub result: Type,
    pub run: Operation,
}

/// The signatures of all CEL functions, one per line. A line lists the function names, the receiver type (`-` for a
/// global function), the argument types and the result type.
///
/// A single capital letter is a type parameter. A signature with `C` is repeated for every type that can be ordered. A
/// signature with `S` is repeated for every type that can be summed.
const SIGNATURES: &str = "
_?_:_ - bool A A A
_&&_,_||_ - bool bool bool
!_,@not_strictly_false - bool bool
_==_,_!=_ - A A bool
_+_ - bytes bytes bytes
_+_ - double double double
_+_ - duration duration duration
_+_ - duration timestamp timestamp
_+_ - timestamp duration timestamp
_+_ - int int int
_+_ - list(A) list(A) list(A)
_+_ - string string string
_+_ - uint uint uint
_-_ - double double double
_-_ - duration duration duration
_-_ - int int int
_-_ - timestamp duration timestamp
_-_ - timestamp timestamp duration
_-_ - uint uint uint
_*_,_/_ - double double double
_*_,_/_,_%_ - int int int
_*_,_/_,_%_ - uint uint uint
-_ - double double
-_ - int int
_<_,_<=_,_>_,_>=_ - C C bool
_<_,_<=_,_>_,_>=_ - int double bool
_<_,_<=_,_>_,_>=_ - int uint bool
_<_,_<=_,_>_,_>=_ - uint double bool
_<_,_<=_,_>_,_>=_ - uint int bool
_<_,_<=_,_>_,_>=_ - double int bool
_<_,_<=_,_>_,_>=_ - double uint bool
_[_] - list(A) int A
_[_] - map(A,B) A B
_[_] - optional(list(A)) int optional(A)
_[_] - optional(map(A,B)) A optional(B)
_[?_] - list(A) int optional(A)
_[?_] - optional(list(A)) int optional(A)
_[?_] - map(A,B) A optional(B)
_[?_] - optional(map(A,B)) A optional(B)
_?._ - dyn string optional(A)
@in - A list(A) bool
@in - A map(A,B) bool
size - bytes int
size - list(A) int
size - map(A,B) int
size - string int
size bytes int
size list(A) int
size map(A,B) int
size string int
type - A type(A)
dyn - A dyn
bool - bool bool
bool - string bool
bytes - bytes bytes
bytes - string bytes
double - double double
double - int double
double - string double
double - uint double
duration - duration duration
duration - int duration
duration - string duration
int - int int
int - double int
int - duration int
int - string int
int - timestamp int
int - uint int
string - string string
string - bool string
string - bytes string
string - double string
string - duration string
string - int string
string - timestamp string
string - uint string
string - net.IP string
string - net.CIDR string
timestamp - timestamp timestamp
timestamp - int timestamp
timestamp - string timestamp
uint - uint uint
uint - double uint
uint - int uint
uint - string uint
matches - string string bool
matches,startsWith,endsWith,contains string string bool
getFullYear,getMonth,getDayOfYear,getDayOfMonth,getDate,getDayOfWeek timestamp int
getFullYear,getMonth,getDayOfYear,getDayOfMonth,getDate,getDayOfWeek timestamp string int
getHours,getMinutes,getSeconds,getMilliseconds timestamp int
getHours,getMinutes,getSeconds,getMilliseconds timestamp string int
getHours,getMinutes,getSeconds,getMilliseconds duration int
charAt string int string
indexOf,lastIndexOf string string int
indexOf,lastIndexOf string string int int
lowerAscii,upperAscii,trim string string
replace string string string string
replace string string string int string
split string string list(string)
split string string int list(string)
substring string int string
substring string int int string
join list(string) string
join list(string) string string
format string list(dyn) string
strings.quote - string string
isSorted list(C) bool
max,min list(C) C
sum list(S) S
indexOf,lastIndexOf list(A) A int
slice list(A) int int list(A)
flatten list(list(A)) list(A)
flatten list(dyn) int list(dyn)
sort list(C) list(C)
@sortByAssociatedKeys list(A) list(C) list(A)
lists.range - int list(int)
reverse,distinct list(A) list(A)
first,last list(A) optional(A)
sets.contains,sets.equivalent,sets.intersects - list(A) list(A) bool
cel.@mapInsert - map(A,B) A B map(A,B)
cel.@mapInsert - map(A,B) map(A,B) map(A,B)
optional.of,optional.ofNonZeroValue - A optional(A)
optional.none - optional(A)
optional.unwrap - list(optional(A)) list(A)
unwrapOpt list(optional(A)) list(A)
value optional(A) A
hasValue optional(A) bool
or optional(A) optional(A) optional(A)
orValue optional(A) A A
find string string string
findAll string string list(string)
findAll string string int list(string)
url - string kubernetes.URL
isURL - string bool
getScheme,getHost,getHostname,getPort,getEscapedPath kubernetes.URL string
getQuery kubernetes.URL map(string,list(string))
quantity - string kubernetes.Quantity
isQuantity - string bool
sign - kubernetes.Quantity int
sign kubernetes.Quantity int
isGreaterThan,isLessThan kubernetes.Quantity kubernetes.Quantity bool
compareTo kubernetes.Quantity kubernetes.Quantity int
asApproximateFloat kubernetes.Quantity double
asInteger kubernetes.Quantity int
isInteger kubernetes.Quantity bool
add,sub kubernetes.Quantity kubernetes.Quantity kubernetes.Quantity
add,sub kubernetes.Quantity int kubernetes.Quantity
ip - string net.IP
isIP,ip.isCanonical - string bool
family net.IP int
isUnspecified,isLoopback,isLinkLocalMulticast,isLinkLocalUnicast,isGlobalUnicast net.IP bool
cidr - string net.CIDR
isCIDR - string bool
containsIP net.CIDR string bool
containsIP net.CIDR net.IP bool
containsCIDR net.CIDR string bool
containsCIDR net.CIDR net.CIDR bool
ip net.CIDR net.IP
prefixLength net.CIDR int
masked net.CIDR net.CIDR
semver - string kubernetes.Semver
semver - string bool kubernetes.Semver
isSemver - string bool
isSemver - string bool bool
isGreaterThan,isLessThan kubernetes.Semver kubernetes.Semver bool
compareTo kubernetes.Semver kubernetes.Semver int
major,minor,patch kubernetes.Semver int
path kubernetes.authorization.Authorizer string kubernetes.authorization.PathCheck
group kubernetes.authorization.Authorizer string kubernetes.authorization.GroupCheck
serviceAccount kubernetes.authorization.Authorizer string string kubernetes.authorization.Authorizer
resource kubernetes.authorization.GroupCheck string kubernetes.authorization.ResourceCheck
subresource,namespace,name kubernetes.authorization.ResourceCheck string kubernetes.authorization.ResourceCheck
fieldSelector,labelSelector kubernetes.authorization.ResourceCheck string kubernetes.authorization.ResourceCheck
check kubernetes.authorization.PathCheck string kubernetes.authorization.Decision
check kubernetes.authorization.ResourceCheck string kubernetes.authorization.Decision
allowed,errored kubernetes.authorization.Decision bool
reason,error kubernetes.authorization.Decision string
jsonpatch.escapeKey - string string
format.named - string optional(kubernetes.NamedFormat)
validate kubernetes.NamedFormat string optional(list(string))
format.dns1123Label,format.dns1123LabelPrefix,format.dns1123Subdomain - kubernetes.NamedFormat
format.dns1123SubdomainPrefix,format.dns1035Label,format.dns1035LabelPrefix - kubernetes.NamedFormat
format.qualifiedName,format.labelValue,format.uri,format.uuid - kubernetes.NamedFormat
format.byte,format.date,format.datetime - kubernetes.NamedFormat
";

static SUMMABLE: [Type; 4] = [Type::Int, Type::Uint, Type::Double, Type::Duration];
static ORDERED: [Type; 8] = [
    Type::Int,
    Type::Uint,
    Type::Double,
    Type::Bool,
    Type::Duration,
    Type::Timestamp,
    Type::String,
    Type::Bytes,
];

/// Maximum number of type parameters in a signature: one for each letter from A to Z.
pub const MAX_TYPE_PARAMS: u32 = 26;
/// Type parameter IDs (positions in the alphabet) of two special letters in `SIGNATURES`: `C` stands for any ordered
/// type, and `S` for any summable type.
const ORDERED_PARAM: u32 = 2;
const SUMMABLE_PARAM: u32 = 18;

static FUNCTIONS: LazyLock<Vec<Overload>> = LazyLock::new(|| {
    let mut all = Vec::new();
    for line in SIGNATURES.lines() {
        let mut words = line.split(' ').filter(|word| !word.is_empty());
        let Some(names) = words.next() else {
            continue;
        };
        let Some(target) = words.next() else {
            continue;
        };
        let member = target != "-";
        let first = member.then_some(target);
        let mut types: Vec<Type> = first.into_iter().chain(words).map(Type::parse).collect();
        let Some(result) = types.pop() else {
            continue;
        };
        for name in names.split(',') {
            for (arguments, result) in expand_signature(&types, &result) {
                let Some(run) = library::operation(name) else {
                    continue;
                };
                all.push(Overload {
                    name,
                    member,
                    arguments,
                    result,
                    run,
                });
            }
        }
    }
    // The sort is stable, so the overloads of a function keep their order.
    all.sort_by_key(|overload| overload.name);
    all
});

/// Expands a generic function signature into one signature per concrete type. This applies to the type parameters `C`
/// (every ordered type) and `S` (every summable type). Other signatures are returned unchanged.
fn expand_signature(arguments: &[Type], result: &Type) -> Vec<(Vec<Type>, Type)> {
    let uses = |letter: u32| {
        let mut all = arguments.iter().chain([result]);
        all.any(|of| of.mentions(letter))
    };
    let (letter, types): (u32, &[Type]) = if uses(ORDERED_PARAM) {
        (ORDERED_PARAM, &ORDERED)
    } else if uses(SUMMABLE_PARAM) {
        (SUMMABLE_PARAM, &SUMMABLE)
    } else {
        return vec![(arguments.to_vec(), result.clone())];
    };
    let with = |of: &Type, concrete: &Type| {
        of.substitute(&|number| {
            if number == letter {
                concrete.clone()
            } else {
                Type::Param(number)
            }
        })
    };
    types
        .iter()
        .map(|concrete| {
            let arguments = arguments
                .iter()
                .map(|argument| with(argument, concrete))
                .collect();
            (arguments, with(result, concrete))
        })
        .collect()
}

/// Returns all overloads of a function, or an empty slice if it does not exist.
pub fn overloads_of(name: &str) -> &'static [Overload] {
    let all: &'static [Overload] = &FUNCTIONS;
    let start = all.partition_point(|overload| overload.name < name);
    let count = all[start..].partition_point(|overload| overload.name == name);
    &all[start..start + count]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_declared_function_is_implemented() {
        for line in SIGNATURES.lines().filter(|line| !line.is_empty()) {
            for name in line.split(' ').next().unwrap_or_default().split(',') {
                assert!(!overloads_of(name).is_empty(), "{name}");
            }
        }
        assert!(overloads_of("nothing").is_empty());
    }

    #[test]
    fn type_classes_expand_to_concrete_types() {
        assert_eq!(overloads_of("sum").len(), SUMMABLE.len());
        assert_eq!(overloads_of("sort")[0].result, Type::list(Type::Int));
        let less = overloads_of("_<_");
        assert_eq!(less.len(), ORDERED.len() + 6);
        assert!(!less[0].member);
    }
}
