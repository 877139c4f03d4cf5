# Creates the given number of directories, with 1,000 small files in each.
use strict;
use warnings;

mkdir '/srv/many' or die;
chdir '/srv/many' or die;
for my $folder (1 .. $ARGV[0]) {
    mkdir $folder or die;
    for my $number (0 .. 999) {
        open my $file, '>', "$folder/$number" or die;
        print $file "$folder $number\n";
    }
}
